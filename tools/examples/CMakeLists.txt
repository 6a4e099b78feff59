# Programs of one's own, and an algorithm, a layer and a term of one's own, on top of an installed agon:
#   cmake --install build --prefix ~/agon
#   cmake -S tools/examples -B my-build -DCMAKE_PREFIX_PATH=~/agon && cmake --build my-build
cmake_minimum_required(VERSION 3.22)
project(agon_examples LANGUAGES CXX)
if(NOT CMAKE_BUILD_TYPE)
  set(CMAKE_BUILD_TYPE Release)
endif()

find_package(agon REQUIRED)
add_executable(own_loop own_loop.cpp)
target_link_libraries(own_loop PRIVATE agon::engine)
add_executable(ring_trainer ring_trainer.cpp)
target_link_libraries(ring_trainer PRIVATE agon::agon)
add_subdirectory(algorithm)
add_subdirectory(layer_and_term)
