# Programs of one's own, and an algorithm, a layer and a term of one's own, on top of an installed agon:
#   cmake --install build --prefix ~/agon
#   cmake -S tools/examples -B my-build -DCMAKE_PREFIX_PATH=~/agon && cmake --build my-build
cmake_minimum_required(VERSION 4.4)
project(agon_examples LANGUAGES CXX)
if(NOT CMAKE_BUILD_TYPE)
  set(CMAKE_BUILD_TYPE Release)
endif()

find_package(agon REQUIRED)
add_executable(own_loop own_loop.cpp)
target_link_libraries(own_loop PRIVATE agon::engine)
foreach(program choco cyclegan dcgan fedadam fedper fedprox pix2pix ring_trainer stylegan2 wgan_gp)
  add_executable(${program} ${program}.cpp)
  target_link_libraries(${program} PRIVATE agon::agon)
endforeach()
foreach(program cyclegan fedadam pix2pix stylegan2)
  add_library(${program}_plugin MODULE ${program}.cpp)
  target_link_libraries(${program}_plugin PRIVATE agon::agon)
endforeach()
add_subdirectory(algorithm)
add_subdirectory(layer_and_term)
add_subdirectory(own_kernel)
