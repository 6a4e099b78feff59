# Builds own_loop together with the engine, without an installed agon:
#   cmake -S tools/examples/fetch_content -B my-build && cmake --build my-build
cmake_minimum_required(VERSION 4.4)
project(own_loop LANGUAGES CXX)
if(NOT CMAKE_BUILD_TYPE)
  set(CMAKE_BUILD_TYPE Release)
endif()

include(FetchContent)
set(AGON_ENGINE_ONLY ON CACHE BOOL "")
FetchContent_Declare(agon SOURCE_DIR ${CMAKE_CURRENT_SOURCE_DIR}/../../..)  # or GIT_REPOSITORY and GIT_TAG
FetchContent_MakeAvailable(agon)
add_executable(own_loop ../own_loop.cpp)
target_link_libraries(own_loop PRIVATE agon::engine)
