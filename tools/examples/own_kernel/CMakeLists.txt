# A layer with a CPU loop and, where nvcc is found, a CUDA kernel. Add -DCMAKE_CUDA_ARCHITECTURES=native for your GPU.
cmake_minimum_required(VERSION 3.22)
project(own_kernel LANGUAGES CXX)

find_package(agon REQUIRED)
add_executable(own_kernel own_kernel.cpp)
target_include_directories(own_kernel PRIVATE .)
target_link_libraries(own_kernel PRIVATE agon::engine)

include(CheckLanguage)
check_language(CUDA)
if(CMAKE_CUDA_COMPILER)
  enable_language(CUDA)
  # A library of its own, because CMake knows C++20 for CUDA only from 3.25.2 on.
  add_library(sine_cuda STATIC sine.cu)
  target_include_directories(sine_cuda PRIVATE . $<TARGET_PROPERTY:agon::engine,INTERFACE_INCLUDE_DIRECTORIES>)
  target_compile_options(sine_cuda PRIVATE -std=c++20)
  target_compile_definitions(sine_cuda PUBLIC WITH_CUDA)
  target_link_libraries(own_kernel PRIVATE sine_cuda)
endif()
