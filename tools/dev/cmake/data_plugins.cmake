# The optional libraries of data formats. The large ones are behind plugins, which are opened only for a file that needs them.
add_custom_target(agon_data_plugins)
if(NOT AGON_IMPORT)
  return()
endif()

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
  target_include_directories(agon_import_codecs SYSTEM PRIVATE ${STB_INCLUDE_DIR})
  target_compile_definitions(agon_import_codecs PRIVATE AGON_HAS_STB)
  target_compile_options(agon_import_codecs PRIVATE -Wno-unused-function)
else()
  message(STATUS "stb_image: SKIPPED, it was not found; true-color BMP files cannot be read")
endif()

find_package(TIFF 4.5 QUIET)  # the first version with error handlers per file
if(TIFF_FOUND)
  agon_data_plugin(tiff SOURCES datasets/convert/codecs/tiff.cpp LIBRARIES TIFF::TIFF)
else()
  agon_skip_plugin(tiff "libtiff 4.5 or newer was not found; install libtiff-dev and run tools/quickstart")
endif()

find_path(WEBP_INCLUDE_DIR webp/demux.h ${same_toolchain})
find_library(WEBP_LIBRARY webp ${same_toolchain})
find_library(WEBP_DEMUX_LIBRARY webpdemux ${same_toolchain})
find_library(WEBP_MUX_LIBRARY webpmux ${same_toolchain})
if(WEBP_INCLUDE_DIR AND WEBP_LIBRARY AND WEBP_DEMUX_LIBRARY AND WEBP_MUX_LIBRARY)
  agon_data_plugin(webp SOURCES datasets/convert/codecs/webp.cpp INCLUDES ${WEBP_INCLUDE_DIR}
                   LIBRARIES ${WEBP_DEMUX_LIBRARY} ${WEBP_MUX_LIBRARY} ${WEBP_LIBRARY})
else()
  agon_skip_plugin(webp "libwebp was not found; install libwebp-dev and run tools/quickstart")
endif()

find_path(NIFTI_INCLUDE_DIR nifti2_io.h PATH_SUFFIXES nifti ${same_toolchain})
find_library(NIFTI_LIBRARY nifti2 ${same_toolchain})
if(NIFTI_INCLUDE_DIR AND NIFTI_LIBRARY)
  agon_data_plugin(nifti SOURCES datasets/convert/codecs/nifti.cpp INCLUDES ${NIFTI_INCLUDE_DIR} LIBRARIES ${NIFTI_LIBRARY})
else()
  agon_skip_plugin(nifti "nifti_clib was not found; install libnifti2-dev and libniftiio-dev and run tools/quickstart, "
                         "or use the bundle")
endif()

# Debian's package config of GDCM asks for its programs and language bindings, so the libraries are found by hand.
# The conda environment has the copy in ITK.
find_path(GDCM_INCLUDE_DIR gdcmReader.h PATH_SUFFIXES gdcm-3.2 gdcm-3.0 ITK-5.4 ${same_toolchain})
foreach(part MSFF DSED Common)
  find_library(GDCM_${part}_LIBRARY NAMES gdcm${part} libitkgdcm${part}-5.4.so.1 ${same_toolchain})
endforeach()
if(GDCM_INCLUDE_DIR AND GDCM_MSFF_LIBRARY)
  agon_data_plugin(dicom SOURCES datasets/convert/codecs/dicom.cpp INCLUDES ${GDCM_INCLUDE_DIR} LIBRARIES ${CMAKE_DL_LIBS})
  add_executable(agon-dicom-decoder datasets/convert/codecs/dicom_decoder.cpp)
  set_target_properties(agon-dicom-decoder PROPERTIES RUNTIME_OUTPUT_DIRECTORY ${CMAKE_LIBRARY_OUTPUT_DIRECTORY})
  target_include_directories(agon-dicom-decoder PRIVATE ${PROJECT_SOURCE_DIR})
  target_include_directories(agon-dicom-decoder SYSTEM PRIVATE ${GDCM_INCLUDE_DIR})
  target_link_libraries(agon-dicom-decoder PRIVATE ZLIB::ZLIB ${GDCM_MSFF_LIBRARY} ${GDCM_DSED_LIBRARY} ${GDCM_Common_LIBRARY})
  if(AGON_SANITIZE OR AGON_FUZZ)  # AddressSanitizer cannot run under the decoder's memory limit
    target_compile_options(agon-dicom-decoder PRIVATE -fno-sanitize=all)
    target_link_options(agon-dicom-decoder PRIVATE -fno-sanitize=all)
  endif()
  add_dependencies(agon_dicom agon-dicom-decoder)
  install(TARGETS agon-dicom-decoder OPTIONAL RUNTIME DESTINATION ${CMAKE_INSTALL_LIBDIR})
else()
  agon_skip_plugin(dicom "GDCM was not found; install libgdcm-dev and run tools/quickstart, or use the bundle")
endif()

# FindHDF5 needs a C compiler, so the library is found by hand.
find_path(HDF5_INCLUDE_DIR H5PLpublic.h PATH_SUFFIXES hdf5/serial ${same_toolchain})
find_library(HDF5_LIBRARY NAMES hdf5_serial hdf5 ${same_toolchain})
if(HDF5_INCLUDE_DIR AND HDF5_LIBRARY)
  agon_data_plugin(hdf5 SOURCES datasets/convert/decode/arrays/hdf5_plugin.cpp INCLUDES ${HDF5_INCLUDE_DIR} LIBRARIES ${HDF5_LIBRARY})
else()
  agon_skip_plugin(hdf5 "libhdf5 was not found; install libhdf5-dev and run tools/quickstart")
endif()

# PyPI's pyarrow has Arrow's headers and libraries, but neither a package config nor the libraries' plain names.
set(AGON_ARROW "" CACHE PATH "Apache Arrow, for Parquet files: the folder of pyarrow, or a prefix with libparquet")
set(arrow_libraries "")
foreach(name parquet arrow)
  file(GLOB found ${AGON_ARROW}/lib${name}.so.???? ${AGON_ARROW}/lib/lib${name}.so)
  list(APPEND arrow_libraries ${found})
endforeach()
if(AGON_ARROW AND arrow_libraries AND EXISTS ${AGON_ARROW}/include/parquet/arrow/reader.h)
  # A prefix may have other libraries' headers too, which must not replace those that agon is built with.
  set(arrow_headers ${CMAKE_BINARY_DIR}/arrow-headers)
  file(MAKE_DIRECTORY ${arrow_headers})
  foreach(name parquet arrow)
    file(CREATE_LINK ${AGON_ARROW}/include/${name} ${arrow_headers}/${name} SYMBOLIC)
  endforeach()
  agon_data_plugin(parquet SOURCES datasets/convert/formats/parquet_plugin.cpp INCLUDES ${arrow_headers} LIBRARIES ${arrow_libraries})
else()
  agon_skip_plugin(parquet "Apache Arrow was not found; run tools/add-parquet in agon's sources, and use its build/bin/agon")
endif()
