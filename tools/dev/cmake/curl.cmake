# The plugin that downloads pretrained models. It is built, installed and packed along with those for data formats.
# Older versions of libcurl lack CURLOPT_PROTOCOLS_STR, and keep credentials on a redirect to another port.
find_package(CURL 7.85 REQUIRED)
add_library(agon_curl MODULE engine/pretrained/curl/plugin.cpp)
target_link_libraries(agon_curl PRIVATE agon_engine CURL::libcurl)
target_compile_definitions(agon_curl PRIVATE AGON_PLUGIN_ABI="${AGON_PLUGIN_ABI}" AGON_VERSION="${PROJECT_VERSION}")
add_dependencies(agon_data_plugins agon_curl)
install(TARGETS agon_curl OPTIONAL LIBRARY DESTINATION ${CMAKE_INSTALL_LIBDIR})
