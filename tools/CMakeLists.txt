find_package(CLI11 REQUIRED)
find_package(benchmark REQUIRED)

# Adds source files (names or globs) to a target as one unity group, that is, one translation unit. File-local names
# must be unique within a group.
function(agon_unity_group target group)
  file(GLOB sources CONFIGURE_DEPENDS ${ARGN})
  target_sources(${target} PRIVATE ${sources})
  set_source_files_properties(${sources} PROPERTIES UNITY_GROUP ${group})
  set_target_properties(${target} PROPERTIES UNITY_BUILD ${AGON_UNITY} UNITY_BUILD_MODE GROUP)
endfunction()

# The HTML pages, for the program and the Python module.
add_library(agon_report OBJECT)
agon_unity_group(agon_report report agon/report/*.cpp)
target_link_libraries(agon_report PUBLIC agon)
target_compile_definitions(agon_report PUBLIC AGON_VERSION="${PROJECT_VERSION}")
target_compile_options(agon_report PRIVATE ${AGON_COLD})
set_target_properties(agon_report PROPERTIES CXX_VISIBILITY_PRESET hidden)  # the Python module must not export them

# CLI11 is header-only and dominates the compile time, so the files that include it share one group.
add_executable(agon_cli)
agon_unity_group(agon_cli commands agon/*.cpp agon/commands/*.cpp agon/sweep/*.cpp)
set_target_properties(agon_cli PROPERTIES OUTPUT_NAME agon)
target_link_libraries(agon_cli PRIVATE agon_report CLI11::CLI11)
target_compile_definitions(agon_cli PRIVATE AGON_BUILD_TYPE="${CMAKE_BUILD_TYPE}" AGON_COMPILER="${CMAKE_CXX_COMPILER_ID}")
target_compile_options(agon_cli PRIVATE ${AGON_COLD})
if(NOT AGON_UNITY)
  target_precompile_headers(agon_cli PRIVATE <CLI/CLI.hpp> <nlohmann/json.hpp> <fmt/format.h>)
endif()
add_subdirectory(python)

# What one process needs to train on this machine, and that with all plugins that it can use.
add_custom_target(agon_minimal)
add_dependencies(agon_minimal agon_cli)
add_custom_target(agon_with_plugins)
set(targets agon_minimal agon_data_plugins agon_grpc agon_mpi)
if(TARGET agon_cuda AND (local_gpus OR nvidia_driver OR AGON_CUDA_ARCHITECTURES))
  add_dependencies(agon_minimal agon_cuda)
  list(APPEND targets agon_nccl)
endif()
foreach(target ${targets})
  if(TARGET ${target})
    add_dependencies(agon_with_plugins ${target})
  endif()
endforeach()

add_executable(agon_bench)
set_target_properties(agon_bench PROPERTIES OUTPUT_NAME agon-bench)
agon_unity_group(agon_bench bench bench/*.cpp)
target_link_libraries(agon_bench PRIVATE agon agon_cpu benchmark::benchmark CLI11::CLI11 JPEG::JPEG)
