find_package(benchmark REQUIRED)

add_executable(agon_cli cli/main.cpp)
set_target_properties(agon_cli PROPERTIES OUTPUT_NAME agon)
target_link_libraries(agon_cli PRIVATE agon)
if(AGON_PYTHON)
  add_subdirectory(python)
endif()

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

add_executable(agon_bench
               bench/collectives.cpp
               bench/compare.cpp
               bench/data_rows.cpp
               bench/elementwise_rows.cpp
               bench/forecast.cpp
               bench/iteration.cpp
               bench/layer_rows.cpp
               bench/main.cpp
               bench/matrix_rows.cpp
               bench/op_timings.cpp
               bench/roofline.cpp
               bench/rows.cpp
               bench/shapes.cpp)
set_target_properties(agon_bench PROPERTIES OUTPUT_NAME agon-bench UNITY_BUILD ${AGON_UNITY} UNITY_BUILD_BATCH_SIZE 0)
target_link_libraries(agon_bench PRIVATE agon agon_cpu benchmark::benchmark CLI11::CLI11 JPEG::JPEG)

add_executable(time-inference EXCLUDE_FROM_ALL experiments/time_inference.cpp)  # for tools/reproduce product
target_link_libraries(time-inference PRIVATE agon_engine)
