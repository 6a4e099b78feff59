# Every *_fuzz.cpp is one libFuzzer target, named after its file: a parser that must refuse or understand any bytes.
# `fuzz_seeds FOLDER` writes valid files to start from; a target then takes FOLDER/<target> as its corpus.
file(GLOB AGON_FUZZ_SOURCES CONFIGURE_DEPENDS *_fuzz.cpp)
add_custom_target(fuzz ALL)
foreach(source ${AGON_FUZZ_SOURCES})
  get_filename_component(name ${source} NAME_WE)
  add_executable(${name} ${source})
  target_link_libraries(${name} PRIVATE agon)
  target_link_options(${name} PRIVATE -fsanitize=fuzzer)
  add_dependencies(fuzz ${name})
endforeach()
add_executable(fuzz_seeds seeds.cpp)
target_link_libraries(fuzz_seeds PRIVATE agon)
add_dependencies(fuzz fuzz_seeds agon_data_plugins)
