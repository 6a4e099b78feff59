# The gRPC plugin, if this machine has gRPC: opened only where several processes share a run. Debian's package config asks
# for gRPC's code generator, which agon does without, so the libraries are found by hand.
find_path(GRPC_INCLUDE_DIR grpcpp/grpcpp.h)
find_library(GRPCPP_LIBRARY grpc++)
find_library(GRPC_LIBRARY grpc)
find_library(GPR_LIBRARY gpr)
if(GRPC_INCLUDE_DIR AND GRPCPP_LIBRARY AND GRPC_LIBRARY AND GPR_LIBRARY AND TARGET agon_wire)
  message(STATUS "grpc plugin: yes")
  add_library(agon_grpc MODULE ${AGON_PROTOCOL_SOURCES} ${AGON_GRPC_SOURCES} ${AGON_TLS_SOURCES})
  target_link_libraries(agon_grpc PRIVATE agon Threads::Threads ${GRPCPP_LIBRARY} ${GRPC_LIBRARY} ${GPR_LIBRARY})
  target_link_libraries(agon_grpc PRIVATE agon_wire)
  set_target_properties(agon_grpc PROPERTIES UNITY_BUILD ${AGON_UNITY} UNITY_BUILD_BATCH_SIZE 0)  # gRPC's headers cost more than our code
  target_compile_definitions(agon_grpc PRIVATE AGON_PLUGIN_ABI="${AGON_PLUGIN_ABI}")
  target_compile_options(agon_grpc PRIVATE ${AGON_COLD} -Wno-cpp)  # Debian's Abseil includes the obsolete <ciso646>
  target_link_libraries(agon_grpc PRIVATE OpenSSL::SSL)
  file(STRINGS ${GRPC_INCLUDE_DIR}/grpcpp/version_info.h with_abseil REGEX "VERSION_MINOR (6[5-9]|[7-9][0-9]|[0-9][0-9][0-9])")
  if(with_abseil)  # from 1.65 on
    find_package(absl REQUIRED)
    target_compile_definitions(agon_grpc PRIVATE AGON_GRPC_LOGS_WITH_ABSEIL)
    target_link_libraries(agon_grpc PRIVATE absl::log_globals absl::log_initialize absl::log_sink_registry)
  endif()
else()
  agon_skip_plugin(grpc "gRPC or protobuf was not found; install libgrpc++-dev, libprotobuf-dev and protobuf-compiler, "
                        "and run tools/quickstart")
endif()
