# agon_wire: the classes of engine/comm/grpc/protocol.proto, if this machine has protobuf.
find_package(Protobuf CONFIG QUIET)  # knows that recent versions need Abseil; Debian has none
if(NOT Protobuf_FOUND)
  find_program(Protobuf_PROTOC_EXECUTABLE protoc NO_SYSTEM_ENVIRONMENT_PATH)  # one on PATH may not match the library
  find_package(Protobuf MODULE QUIET)
endif()
if(TARGET protobuf::libprotobuf-lite AND TARGET protobuf::protoc)
  set(proto engine/comm/grpc/protocol)
  set(generated ${PROJECT_BINARY_DIR}/generated)
  file(MAKE_DIRECTORY ${generated})
  add_custom_command(OUTPUT ${generated}/${proto}.pb.cc ${generated}/${proto}.pb.h DEPENDS ${proto}.proto
                     COMMAND protobuf::protoc --cpp_out=${generated} ${proto}.proto WORKING_DIRECTORY ${PROJECT_SOURCE_DIR})
  add_library(agon_wire STATIC ${generated}/${proto}.pb.cc)
  set_target_properties(agon_wire PROPERTIES POSITION_INDEPENDENT_CODE ON)
  target_include_directories(agon_wire SYSTEM PUBLIC ${generated})
  target_link_libraries(agon_wire PUBLIC protobuf::libprotobuf-lite)
endif()
