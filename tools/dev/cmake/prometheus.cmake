# The plugin for --metrics. It is built, installed and packed along with those for data formats. The package config of
# prometheus-cpp asks for libcurl, which only its push library needs, so the libraries are found by hand.
find_path(PROMETHEUS_INCLUDE_DIR prometheus/exposer.h ${same_toolchain})
find_library(PROMETHEUS_PULL_LIBRARY prometheus-cpp-pull ${same_toolchain})
find_library(PROMETHEUS_CORE_LIBRARY prometheus-cpp-core ${same_toolchain})
if(PROMETHEUS_INCLUDE_DIR AND PROMETHEUS_PULL_LIBRARY AND PROMETHEUS_CORE_LIBRARY)
  agon_data_plugin(prometheus SOURCES tools/reports/status/prometheus/plugin.cpp INCLUDES ${PROMETHEUS_INCLUDE_DIR}
                   LIBRARIES ${PROMETHEUS_PULL_LIBRARY} ${PROMETHEUS_CORE_LIBRARY})
else()
  agon_skip_plugin(prometheus "prometheus-cpp was not found; install prometheus-cpp-dev and run tools/quickstart")
endif()
