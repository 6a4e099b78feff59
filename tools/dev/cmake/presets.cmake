# Compiles the TOML files under algorithms/presets and algorithms/experiments into the library, so that agon needs no
# files at run time. New files are picked up automatically.
file(GLOB_RECURSE preset_files CONFIGURE_DEPENDS RELATIVE ${PROJECT_SOURCE_DIR}/algorithms
     ${PROJECT_SOURCE_DIR}/algorithms/presets/*.toml ${PROJECT_SOURCE_DIR}/algorithms/experiments/*.toml)
set(preset_rows "")
foreach(file ${preset_files})
  set_property(DIRECTORY APPEND PROPERTY CMAKE_CONFIGURE_DEPENDS ${PROJECT_SOURCE_DIR}/algorithms/${file})
  file(READ ${PROJECT_SOURCE_DIR}/algorithms/${file} toml)
  string(REGEX REPLACE "\\.toml$" "" path ${file})
  string(APPEND preset_rows "    {\"${path}\", R\"toml(${toml})toml\"},\n")
endforeach()
# configure_file() leaves the output untouched if its content is unchanged, which avoids a rebuild.
file(WRITE ${PROJECT_BINARY_DIR}/generated/preset_files.cpp.new
"#include \"algorithms/settings/preset_files.h\"

namespace agon {
namespace {
constexpr PresetFile kFiles[] = {
${preset_rows}};
}  // namespace
std::span<const PresetFile> preset_files() { return kFiles; }
}  // namespace agon
")
configure_file(${PROJECT_BINARY_DIR}/generated/preset_files.cpp.new ${PROJECT_BINARY_DIR}/generated/preset_files.cpp COPYONLY)
target_sources(agon PRIVATE ${PROJECT_BINARY_DIR}/generated/preset_files.cpp)
