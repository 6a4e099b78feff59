# The public API: the headers that are installed.
file(GLOB AGON_PUBLIC_HEADERS RELATIVE ${PROJECT_SOURCE_DIR} CONFIGURE_DEPENDS kernels/*.h kernels/common/*.h kernels/runtime/*.h engine/*.h engine/*/*.h datasets/*.h datasets/*/*.h algorithms/*/*.h)
