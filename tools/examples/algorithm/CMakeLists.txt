# Builds an algorithm as a plugin, for agon --plugin:
#   cmake -B build -DCMAKE_PREFIX_PATH=~/agon && cmake --build build
cmake_minimum_required(VERSION 4.4)
project(md_gan_weighted LANGUAGES CXX)
if(NOT CMAKE_BUILD_TYPE)
  set(CMAKE_BUILD_TYPE Release)
endif()

find_package(agon REQUIRED)
add_library(md_gan_weighted MODULE md_gan_weighted.cpp)
target_link_libraries(md_gan_weighted PRIVATE agon::agon)
