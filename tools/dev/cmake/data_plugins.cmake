# The optional libraries of data formats. The large ones are behind plugins, which are opened only for a file that needs them.
add_custom_target(agon_data_plugins)

# agon_data_plugin(KIND SOURCES file... LIBRARIES library... INCLUDES folder...) builds and installs libagon_KIND.so.
function(agon_data_plugin kind)
  cmake_parse_arguments(PARSE_ARGV 1 arg "" "" "SOURCES;LIBRARIES;INCLUDES")
  message(STATUS "${kind} plugin: yes")
  add_library(agon_${kind} MODULE ${arg_SOURCES})
  target_include_directories(agon_${kind} SYSTEM PRIVATE ${arg_INCLUDES})
  target_link_libraries(agon_${kind} PRIVATE agon ZLIB::ZLIB ${arg_LIBRARIES})
  target_compile_definitions(agon_${kind} PRIVATE AGON_PLUGIN_ABI="${AGON_PLUGIN_ABI}")
  add_dependencies(agon_data_plugins agon_${kind})
  install(TARGETS agon_${kind} OPTIONAL LIBRARY DESTINATION ${CMAKE_INSTALL_LIBDIR})
endfunction()

set(same_toolchain "")
if(CMAKE_CXX_COMPILER MATCHES "-conda-")  # what conda-forge lacks must not come from the system
  set(same_toolchain NO_CMAKE_SYSTEM_PATH NO_SYSTEM_ENVIRONMENT_PATH)
endif()

find_path(STB_INCLUDE_DIR stb/stb_image.h ${same_toolchain})
if(STB_INCLUDE_DIR)
  target_include_directories(agon_codecs SYSTEM PRIVATE ${STB_INCLUDE_DIR})
  target_compile_definitions(agon_codecs PRIVATE AGON_HAS_STB)
  target_compile_options(agon_codecs PRIVATE -Wno-unused-function)
else()
  message(STATUS "stb_image: SKIPPED, it was not found; true-color BMP files cannot be read")
endif()
