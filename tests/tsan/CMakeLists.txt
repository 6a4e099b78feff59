# The target `tsan` runs the tests of the thread pool and of the gRPC plugin under ThreadSanitizer. Only the code that
# has threads is compiled again; libagon.so and the object of communicator_test are those of the ordinary build.
set(folder ${CMAKE_BINARY_DIR}/tsan)
set(CMAKE_RUNTIME_OUTPUT_DIRECTORY ${folder}/bin)
set(CMAKE_LIBRARY_OUTPUT_DIRECTORY ${folder}/lib)
list(APPEND CMAKE_INSTALL_RPATH $ORIGIN/../../lib)
add_link_options(-fsanitize=thread -Wl,-Bsymbolic-functions)  # each library calls its own copies of inline functions
set(instrument -fsanitize=thread -g1)
set(run timeout 600 env)

add_executable(stream_tsan ../kernels/stream_test.cpp ${PROJECT_SOURCE_DIR}/kernels/cpu/stream.cpp)
target_include_directories(stream_tsan PRIVATE ${PROJECT_SOURCE_DIR})
target_compile_options(stream_tsan PRIVATE ${instrument})
target_link_libraries(stream_tsan PRIVATE fmt::fmt GTest::gtest_main Threads::Threads OpenMP::OpenMP_CXX)
set(commands COMMAND ${run} TSAN_OPTIONS=halt_on_error=1 $<TARGET_FILE:stream_tsan>)

# gRPC is not instrumented, so ThreadSanitizer does not see its locks, and would report races on all memory that passes
# through it. Suppressing those by their stacks would hide the coordinator too, which runs in gRPC's callbacks. Instead,
# the sources that use gRPC's headers are not instrumented, and the accesses of libc's functions are ignored.
if(TARGET agon_grpc)
  set(checked ${AGON_PROTOCOL_SOURCES})
  set(unchecked ${AGON_GRPC_SOURCES} ${AGON_TLS_SOURCES})
  list(TRANSFORM checked PREPEND ${PROJECT_SOURCE_DIR}/)
  list(TRANSFORM unchecked PREPEND ${PROJECT_SOURCE_DIR}/)
  add_library(coordinator_tsan SHARED ${checked})
  target_compile_options(coordinator_tsan PRIVATE ${instrument})
  add_library(agon_grpc_tsan MODULE ${unchecked})
  set_target_properties(agon_grpc_tsan PROPERTIES OUTPUT_NAME agon_grpc)
  foreach(property COMPILE_DEFINITIONS LINK_LIBRARIES POSITION_INDEPENDENT_CODE UNITY_BUILD UNITY_BUILD_BATCH_SIZE)
    get_target_property(value agon_grpc ${property})
    set_property(TARGET coordinator_tsan agon_grpc_tsan PROPERTY ${property} ${value})
  endforeach()
  target_compile_options(agon_grpc_tsan PRIVATE -Wno-cpp)  # as for agon_grpc
  target_link_libraries(agon_grpc_tsan PRIVATE coordinator_tsan)

  add_executable(communicator_tsan "$<FILTER:$<TARGET_OBJECTS:communicator_test>,INCLUDE,communicator_test[.]cpp>")
  set_target_properties(communicator_tsan PROPERTIES LINKER_LANGUAGE CXX)
  target_link_libraries(communicator_tsan PRIVATE agon GTest::gtest_main)
  add_dependencies(communicator_tsan communicator_test agon_grpc_tsan)
  list(APPEND commands COMMAND ${run} AGON_PLUGIN_PATH=${folder}/lib "TSAN_OPTIONS=halt_on_error=1 atexit_sleep_ms=0 ignore_interceptors_accesses=1"
       $<TARGET_FILE:communicator_tsan> --gtest_filter=GrpcCommunicator.*)
endif()
add_custom_target(tsan ${commands} USES_TERMINAL VERBATIM)
