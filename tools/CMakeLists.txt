find_package(CLI11 REQUIRED)
file(GLOB_RECURSE AGON_CLI_SOURCES CONFIGURE_DEPENDS agon/*.cpp)
add_executable(agon_cli ${AGON_CLI_SOURCES})
# Compiled together: most of the time goes into CLI11's inline functions, the same in each file.
set_target_properties(agon_cli PROPERTIES OUTPUT_NAME agon UNITY_BUILD ON UNITY_BUILD_BATCH_SIZE 14)
target_link_libraries(agon_cli PRIVATE agon spdlog::spdlog CLI11::CLI11)
if(TARGET agon_cuda AND NVIDIA_DRIVER)  # where there may be a GPU, the program comes with its plugin
  add_dependencies(agon_cli agon_cuda)
endif()
target_compile_definitions(agon_cli PRIVATE AGON_VERSION="${PROJECT_VERSION}" AGON_BUILD_TYPE="${CMAKE_BUILD_TYPE}"
                                            AGON_COMPILER="${CMAKE_CXX_COMPILER_ID}")

find_package(benchmark REQUIRED)
file(GLOB AGON_BENCH_SOURCES CONFIGURE_DEPENDS bench/*.cpp)
add_executable(agon_bench ${AGON_BENCH_SOURCES} agon/sources.cpp)
set_target_properties(agon_bench PROPERTIES OUTPUT_NAME agon-bench UNITY_BUILD ON UNITY_BUILD_MODE GROUP)
list(FILTER AGON_BENCH_SOURCES EXCLUDE REGEX "_rows")  # use the same names
set_source_files_properties(${AGON_BENCH_SOURCES} PROPERTIES UNITY_GROUP bench)
target_link_libraries(agon_bench PRIVATE agon agon_cpu benchmark::benchmark CLI11::CLI11)
