# Builds a layer and a term of the objective as a plugin, for agon --plugin:
#   cmake -B build -DCMAKE_PREFIX_PATH=~/agon && cmake --build build
cmake_minimum_required(VERSION 4.4)
project(layer_and_term LANGUAGES CXX)
if(NOT CMAKE_BUILD_TYPE)
  set(CMAKE_BUILD_TYPE Release)
endif()

find_package(agon REQUIRED)
add_library(layer_and_term MODULE squared_relu.cpp total_variation.cpp)
target_link_libraries(layer_and_term PRIVATE agon::agon)
