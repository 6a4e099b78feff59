# Compiles the CUDA backend a second time, with the host compiler and against the headers in this folder.
# It is shared, because the NCCL plugin and tests link to it.
add_library(agon_cuda_emulated SHARED blas.cpp cudnn.cpp fibers.cpp nccl.cpp runtime.cpp)
agon_cuda_sources(agon_cuda_emulated kernel_sources)
# Sanitizers instrument only the backend's host code; guard bytes around each allocation check the kernels.
set_source_files_properties(${kernel_sources} PROPERTIES LANGUAGE CXX COMPILE_OPTIONS "-x;c++;-fno-sanitize=all")
set_source_files_properties(blas.cpp cudnn.cpp PROPERTIES COMPILE_OPTIONS -fopenmp-simd)
target_include_directories(agon_cuda_emulated PRIVATE ${CMAKE_CURRENT_SOURCE_DIR} ${PROJECT_SOURCE_DIR})
target_compile_definitions(agon_cuda_emulated PRIVATE AGON_CUDA_KIND="cuda-emulated")
target_compile_options(agon_cuda_emulated PRIVATE -O2 -ffp-contract=off -fno-math-errno -Wno-unknown-pragmas
                       $<$<STREQUAL:${CMAKE_SYSTEM_PROCESSOR},x86_64>:-march=x86-64-v3>)  # fused multiply-adds
target_link_libraries(agon_cuda_emulated PRIVATE agon_engine)
set_source_files_properties(${PROJECT_SOURCE_DIR}/kernels/cuda/runtime/device.cpp PROPERTIES COMPILE_DEFINITIONS AGON_PLUGIN_ABI="${AGON_PLUGIN_ABI}")

# The NCCL plugin for the device "cuda-emulated", which passes messages through files.
add_library(agon_nccl_emulated MODULE ${PROJECT_SOURCE_DIR}/engine/comm/nccl/nccl_transport.cpp)
target_include_directories(agon_nccl_emulated PRIVATE ${CMAKE_CURRENT_SOURCE_DIR} ${PROJECT_SOURCE_DIR})
target_compile_definitions(agon_nccl_emulated PRIVATE AGON_PLUGIN_ABI="${AGON_PLUGIN_ABI}")
target_link_libraries(agon_nccl_emulated PRIVATE agon_engine agon_cuda_emulated)

# A plugin with an outdated ABI.
add_library(agon_cuda_stale MODULE stale_plugin.cpp)
target_include_directories(agon_cuda_stale PRIVATE ${PROJECT_SOURCE_DIR})
target_link_libraries(agon_cuda_stale PRIVATE fmt::fmt)

# The same plugin with a dependency on a vendor library that is not on the loader's search path.
add_library(agon_vendor SHARED stand_in_driver.cpp)
set_target_properties(agon_vendor PROPERTIES SOVERSION 9 LIBRARY_OUTPUT_DIRECTORY ${CMAKE_LIBRARY_OUTPUT_DIRECTORY}/stand-in)
add_library(agon_needy MODULE stale_plugin.cpp)
target_include_directories(agon_needy PRIVATE ${PROJECT_SOURCE_DIR})
target_link_libraries(agon_needy PRIVATE fmt::fmt -Wl,--no-as-needed agon_vendor)

# An empty libcuda.so.1, for tests that need a driver to be present.
add_library(agon_stand_in_driver SHARED stand_in_driver.cpp)
set_target_properties(agon_stand_in_driver PROPERTIES OUTPUT_NAME cuda SOVERSION 1
                                                      LIBRARY_OUTPUT_DIRECTORY ${CMAKE_LIBRARY_OUTPUT_DIRECTORY}/stand-in)
