cmake_minimum_required(VERSION 4.4)
# Releases use -O2; the CPU kernels, cold code (AGON_COLD) and the tests set their own levels.
set(CMAKE_CXX_FLAGS_RELEASE "-O2 -DNDEBUG" CACHE STRING "C++ flags of Release builds")
project(agon VERSION 0.1.0 DESCRIPTION "Distributed GAN training" LANGUAGES CXX)
if(CMAKE_CXX_COMPILER_ID STREQUAL GNU AND CMAKE_CXX_COMPILER_VERSION VERSION_LESS 16)
  message(FATAL_ERROR "expected GCC 16 or newer, but ${CMAKE_CXX_COMPILER} is ${CMAKE_CXX_COMPILER_VERSION}. Delete "
                      "${CMAKE_BINARY_DIR}, and set CXX to a newer one, or run tools/quickstart, which gets one from conda-forge.")
endif()

option(AGON_TESTS "Build the tests" ${PROJECT_IS_TOP_LEVEL})
option(AGON_FUZZ "Build the libFuzzer targets (needs clang)" OFF)
option(AGON_SANITIZE "Build the library alone, with AddressSanitizer and UndefinedBehaviorSanitizer" OFF)
option(AGON_CUDA "Build the CUDA plugin where nvcc and cuBLAS are found" ON)
option(AGON_UNITY "Compile groups of sources as one: a faster first build, but slower rebuilds" ON)
option(AGON_WERROR "Treat the warnings of GCC 16, the compiler of CI, as errors" $ENV{CI})
option(AGON_ENGINE_ONLY "Build only agon::engine and its backends, which need fewer libraries" OFF)
include(tools/dev/cmake/parts.cmake)
if(DEFINED ENV{AGON_CPU_LEVELS})
  set(AGON_CPU_LEVELS $ENV{AGON_CPU_LEVELS} CACHE STRING "")
endif()
set(AGON_CPU_LEVELS baseline x86-64-v3 x86-64-v4 CACHE STRING "x86-64 levels that CPU kernels are compiled for")
set(AGON_CUDA_ARCHITECTURES "$ENV{AGON_CUDA_ARCHITECTURES}" CACHE STRING
    "GPU architectures, such as 75;90, or all. Empty: those of this machine's GPUs, or 75 if it has none")

set(CMAKE_CXX_STANDARD 23)
set(CMAKE_CXX_STANDARD_REQUIRED ON)
set(CMAKE_CXX_EXTENSIONS OFF)
set(CMAKE_CXX_SCAN_FOR_MODULES OFF)  # There are no modules, and the scan would preprocess every source twice.
set(CMAKE_POSITION_INDEPENDENT_CODE ON)
set(CMAKE_EXPORT_COMPILE_COMMANDS ON)
set(CMAKE_LINK_DEPENDS_NO_SHARED ON)  # A new commit changes the engine, which would link everything again.
if(NOT CMAKE_BUILD_TYPE)
  set(CMAKE_BUILD_TYPE Release)
endif()
include(GNUInstallDirs)
set(CMAKE_RUNTIME_OUTPUT_DIRECTORY ${CMAKE_BINARY_DIR}/bin)
set(CMAKE_LIBRARY_OUTPUT_DIRECTORY ${CMAKE_BINARY_DIR}/lib)
# The build tree is relocatable, like an installation.
set(CMAKE_BUILD_WITH_INSTALL_RPATH ON)
set(CMAKE_INSTALL_RPATH_USE_LINK_PATH ON)  # for CUDA, MPI and other libraries outside the system's folders
file(RELATIVE_PATH libraries ${CMAKE_INSTALL_FULL_BINDIR} ${CMAKE_INSTALL_FULL_LIBDIR})
set(CMAKE_INSTALL_RPATH "$ORIGIN;$ORIGIN/../lib;$ORIGIN/${libraries}")  # for libraries, built programs, installed programs
list(REMOVE_DUPLICATES CMAKE_INSTALL_RPATH)
if(NOT CMAKE_EXE_LINKER_FLAGS MATCHES new-dtags)  # LD_LIBRARY_PATH overrides only a RUNPATH, which not every linker defaults to.
  add_link_options(LINKER:--enable-new-dtags)
endif()

add_compile_options("$<$<COMPILE_LANGUAGE:CXX>:-Wall;-Wextra;-Wno-missing-field-initializers;-Wno-psabi>")
add_compile_options($<$<COMPILE_LANG_AND_ID:CXX,GNU>:-Wno-subobject-linkage>)  # a source in a unity build looks like a header
add_compile_options($<$<COMPILE_LANG_AND_ID:CXX,GNU>:-Wno-dangling-reference>)  # it flags every lookup by a temporary name
if(CMAKE_CXX_COMPILER_ID STREQUAL Clang)  # It does not know GCC's pragmas, and warns about harmless generic code.
  add_compile_options("$<$<COMPILE_LANGUAGE:CXX>:-Wno-unknown-pragmas;-Wno-pass-failed;-Wno-unknown-warning-option;-Wno-unused-lambda-capture;-Wno-missing-braces>")
endif()
if(CMAKE_SYSTEM_PROCESSOR STREQUAL aarch64)  # Compute as on x86-64, where char is signed and a * b + c rounds twice.
  add_compile_options("$<$<COMPILE_LANGUAGE:CXX>:-fsigned-char;-ffp-contract=off>")
endif()
# Other compilers have other warnings, and instrumentation causes false ones.
if(AGON_WERROR AND CMAKE_CXX_COMPILER_ID STREQUAL GNU AND CMAKE_CXX_COMPILER_VERSION MATCHES "^16[.]" AND NOT AGON_SANITIZE)
  add_compile_options($<$<COMPILE_LANGUAGE:CXX>:-Werror>)
endif()
# Options for code whose speed does not matter. It compiles in two thirds of the time.
set(AGON_COLD "$<$<AND:$<CONFIG:Release>,$<COMPILE_LANG_AND_ID:CXX,GNU>>:-O1$<SEMICOLON>-fno-inline-functions-called-once>")
if(AGON_SANITIZE)
  set(AGON_COLD -fno-inline-functions-called-once --param=asan-instrumentation-with-call-threshold=0)
  # AddressSanitizer reports null dereferences anyway, and UBSan's check for them costs a fifth of the compile time.
  add_compile_options(-fsanitize=address,undefined -fno-sanitize=null,vptr,object-size
                      -fno-sanitize-recover=undefined -fno-omit-frame-pointer)
  # Bind to the library's own instrumented inline functions, not to a program's uninstrumented copies.
  add_link_options(-fsanitize=address,undefined -Wl,-Bsymbolic-functions)
endif()
if(AGON_FUZZ)
  add_compile_options(-fsanitize=fuzzer-no-link,address)
  add_link_options(-fsanitize=address)
endif()

string(REPLACE ":" ";" folders "$ENV{PATH}")
foreach(folder ${folders})  # conda's libraries are incompatible with the system's compiler
  get_filename_component(prefix "${folder}" DIRECTORY)
  cmake_path(IS_PREFIX prefix "${CMAKE_CXX_COMPILER}" has_compiler)
  if(EXISTS "${prefix}/conda-meta" AND has_compiler)
    list(APPEND CMAKE_PREFIX_PATH "${prefix}")
  elseif(EXISTS "${prefix}/conda-meta" AND NOT prefix IN_LIST CMAKE_PREFIX_PATH)
    list(APPEND CMAKE_IGNORE_PREFIX_PATH "${prefix}")
  endif()
endforeach()
set(THREADS_PREFER_PTHREAD_FLAG ON)  # as GTest does later, which would change all flags at the second configuration
find_package(Threads REQUIRED)
find_package(OpenMP REQUIRED COMPONENTS CXX)
find_package(fmt REQUIRED)
find_package(spdlog REQUIRED)
find_library(XXHASH_LIBRARY xxhash REQUIRED)
find_package(nlohmann_json REQUIRED)
# Debian's oneDNN package config asks for OpenCL, so the library is found by hand.
find_library(DNNL_LIBRARY dnnl REQUIRED)
find_path(DNNL_INCLUDE_DIR dnnl.hpp REQUIRED)

include(tools/dev/cmake/public_headers.cmake)
include(tools/dev/cmake/plugin_abi.cmake)

# agon_library(TARGET NAME) adds the library agon::NAME. It is shared because layers, algorithms and parts register
# themselves, which a static archive would drop.
function(agon_library target name)
  add_library(${target} SHARED)
  add_library(agon::${name} ALIAS ${target})
  set_target_properties(${target} PROPERTIES EXPORT_NAME ${name} VERSION ${PROJECT_VERSION} SOVERSION 0
                                             LINK_DEPENDS ${version_script}
                                             INTERFACE_LINK_DEPENDS $<BUILD_INTERFACE:${version_script}>)
  # Bind to the library's own copies of inline functions: a program's are less optimized, and not instrumented.
  target_link_options(${target} PRIVATE -Wl,-Bsymbolic-functions -Wl,--version-script=${version_script})
  if(NOT AGON_SANITIZE AND NOT AGON_FUZZ)
    target_link_options(${target} PRIVATE -Wl,--no-undefined)
  endif()
endfunction()

foreach(folder kernels engine datasets algorithms tools)
  include(${folder}/sources.cmake)
endforeach()

# agon_component(NAME [ENGINE] [HOT] SOURCES file... [LIBRARIES library...]) adds sources to libagon.so or to
# libagon_engine.so, as the object library NAME. They are one translation unit, which takes a third of the time, so their
# file-local names must differ. HOT is for code that loops over pixels or features.
function(agon_component name)
  cmake_parse_arguments(PARSE_ARGV 1 arg "ENGINE;HOT" "" "SOURCES;LIBRARIES")
  add_library(${name} OBJECT ${arg_SOURCES})
  target_include_directories(${name} PRIVATE ${PROJECT_SOURCE_DIR})
  target_compile_definitions(${name} PRIVATE AGON_VERSION="${PROJECT_VERSION}")
  target_link_libraries(${name} PRIVATE fmt::fmt nlohmann_json::nlohmann_json Threads::Threads ${XXHASH_LIBRARY}
                                        spdlog::spdlog ${CMAKE_DL_LIBS} ${arg_LIBRARIES})
  set_target_properties(${name} PROPERTIES UNITY_BUILD ${AGON_UNITY} UNITY_BUILD_BATCH_SIZE 0)
  if(arg_ENGINE)
    target_link_libraries(agon_engine PRIVATE ${name})
  else()
    target_link_libraries(${name} PRIVATE Eigen3::Eigen)
    target_link_libraries(agon PRIVATE ${name})
  endif()
  if(arg_HOT)  # GCC crashes on a precompiled header of another optimization level.
    return()
  endif()
  target_compile_options(${name} PRIVATE ${AGON_COLD})
  if(name STREQUAL agon_io)  # the others reuse its precompiled header
    target_precompile_headers(${name} PRIVATE <nlohmann/json.hpp> <fmt/format.h> <fmt/ranges.h> <algorithm> <chrono>
                              <filesystem> <fstream> <functional> <map> <memory> <mutex> <set> <span> <thread>)
  else()
    target_precompile_headers(${name} REUSE_FROM agon_io)
  endif()
endfunction()

# agon_cuda_sources(TARGET KERNELS) adds the CUDA backend to a target, and sets KERNELS to its .cu files. With AGON_UNITY
# these are two files that include all kernels, which the emulator compiles as C++.
function(agon_cuda_sources target result)
  list(TRANSFORM AGON_CUDA_HOST_SOURCES PREPEND ${PROJECT_SOURCE_DIR}/ OUTPUT_VARIABLE host)
  set(gemms ${AGON_CUDA_GEMM_KERNELS})
  set(others ${AGON_CUDA_OTHER_KERNELS})
  set(kernels ${gemms} ${others})
  list(TRANSFORM kernels PREPEND ${PROJECT_SOURCE_DIR}/)
  if(AGON_UNITY)
    foreach(group gemms others)
      string(REGEX REPLACE "([^;]+);?" "#include \"\\1\"\n" includes "${${group}}")
      file(CONFIGURE OUTPUT ${group}.cu CONTENT "${includes}")
    endforeach()
    set(kernels ${CMAKE_CURRENT_BINARY_DIR}/gemms.cu ${CMAKE_CURRENT_BINARY_DIR}/others.cu)
  endif()
  target_sources(${target} PRIVATE ${host} ${kernels})
  set_source_files_properties(${host} PROPERTIES UNITY_GROUP host)
  set_source_files_properties(${PROJECT_SOURCE_DIR}/kernels/cuda/conv/cudnn_conv.cpp PROPERTIES SKIP_UNITY_BUILD_INCLUSION ON)
  set_target_properties(${target} PROPERTIES UNITY_BUILD ${AGON_UNITY} UNITY_BUILD_MODE GROUP)
  set(${result} ${kernels} PARENT_SCOPE)
endfunction()

# agon_skip_plugin(KIND REASON...) leaves the reason in the plugin's place, where open_plugin() finds it for its message.
file(GLOB skipped ${CMAKE_LIBRARY_OUTPUT_DIRECTORY}/libagon_*.skipped)
if(skipped)
  file(REMOVE ${skipped})
endif()
function(agon_skip_plugin kind)
  set(reason "${ARGV1}")
  if(ARGC GREATER 2)
    string(APPEND reason "${ARGV2}")
  endif()
  message(STATUS "${kind} plugin: SKIPPED, ${reason}")
  file(WRITE ${CMAKE_LIBRARY_OUTPUT_DIRECTORY}/libagon_${kind}.skipped "${reason}\n")
  install(FILES ${CMAKE_LIBRARY_OUTPUT_DIRECTORY}/libagon_${kind}.skipped DESTINATION ${CMAKE_INSTALL_LIBDIR})
endfunction()

# The engine: kernels, networks, optimizers and collectives.
agon_library(agon_engine engine)
target_compile_features(agon_engine PUBLIC cxx_std_20)  # Users' CUDA files include the headers, and nvcc has no C++23.
target_include_directories(agon_engine PUBLIC $<BUILD_INTERFACE:${PROJECT_SOURCE_DIR}>
                                              $<INSTALL_INTERFACE:${CMAKE_INSTALL_INCLUDEDIR}/agon>)
target_link_libraries(agon_engine PUBLIC fmt::fmt nlohmann_json::nlohmann_json $<BUILD_INTERFACE:Threads::Threads>)
agon_component(agon_io ENGINE SOURCES ${AGON_IO_SOURCES})
set(commit_source ${PROJECT_BINARY_DIR}/commit.cpp)
add_custom_target(agon_commit ${CMAKE_COMMAND} -DSOURCE=${PROJECT_SOURCE_DIR} -DOUTPUT=${commit_source}
                  -P ${PROJECT_SOURCE_DIR}/tools/dev/cmake/commit.cmake BYPRODUCTS ${commit_source} COMMENT "Reading the commit" VERBATIM)
target_sources(agon_engine PRIVATE ${commit_source})
add_dependencies(agon_engine agon_commit)
set_source_files_properties(kernels/runtime/open_plugin.cpp PROPERTIES SKIP_UNITY_BUILD_INCLUSION ON  # it changes with the ABI
                            COMPILE_DEFINITIONS AGON_PLUGIN_ABI="${AGON_PLUGIN_ABI}")
if(AGON_FUZZ)  # the fuzzers need only the parsers
  target_sources(agon_io PRIVATE kernels/runtime/log.cpp kernels/runtime/open_plugin.cpp)
  list(REMOVE_ITEM AGON_DATASET_SOURCES datasets/data_loader.cpp datasets/partition/shards.cpp)  # they need networks
else()
  agon_component(agon_runtime ENGINE SOURCES ${AGON_RUNTIME_SOURCES})
  agon_component(agon_nn ENGINE SOURCES ${AGON_NN_SOURCES})
  agon_component(agon_autograd ENGINE SOURCES ${AGON_AUTOGRAD_SOURCES})
  agon_component(agon_distributed ENGINE SOURCES ${AGON_DISTRIBUTED_SOURCES})
  add_subdirectory(kernels/cpu)
  target_link_libraries(agon_engine PRIVATE agon_cpu)
endif()
if(NOT AGON_FUZZ AND NOT AGON_SANITIZE)
  include(tools/dev/cmake/cuda.cmake)
  include(tools/dev/cmake/nccl.cmake)
  include(tools/dev/cmake/mpi.cmake)
endif()
if(AGON_ENGINE_ONLY)
  return()
endif()

# The library on top of it: datasets, algorithms, the application, and the parts that are on.
find_package(Eigen3 REQUIRED NO_MODULE)
if(AGON_SANITIZE)  # Eigen would change its allocator, but uninstrumented tests free the library's matrices.
  target_compile_definitions(Eigen3::Eigen INTERFACE EIGEN_MALLOC_ALREADY_ALIGNED=1)
endif()
find_package(ZLIB REQUIRED)
find_package(JPEG REQUIRED)
find_package(PNG REQUIRED)
find_package(LibArchive REQUIRED)
find_package(Iconv REQUIRED)
find_library(UTF8PROC_LIBRARY utf8proc REQUIRED)
find_library(ZIP_LIBRARY zip REQUIRED)  # Debian's CMake package of libzip needs its tools too.
if(AGON_SITES OR AGON_PRETRAINED OR AGON_AUDIT)
  find_package(OpenSSL 3 REQUIRED)
endif()
agon_library(agon agon)
target_link_libraries(agon PUBLIC agon_engine)
set(readers ZLIB::ZLIB JPEG::JPEG PNG::PNG LibArchive::LibArchive ${UTF8PROC_LIBRARY} ${ZIP_LIBRARY})
agon_component(agon_codecs HOT SOURCES ${AGON_CODEC_SOURCES} LIBRARIES ${readers})
agon_component(agon_images HOT SOURCES ${AGON_IMAGE_SOURCES} LIBRARIES ${readers})
set_source_files_properties(datasets/image/pixels.cpp PROPERTIES SKIP_UNITY_BUILD_INCLUSION ON  # -O2 leaves its loops scalar
                            COMPILE_OPTIONS $<$<CONFIG:Release>:-O3>)
if(AGON_IMPORT)
  agon_component(agon_import_codecs HOT SOURCES ${AGON_IMPORT_CODEC_SOURCES} LIBRARIES ZLIB::ZLIB)
  agon_component(agon_import SOURCES ${AGON_IMPORT_SOURCES} LIBRARIES ZLIB::ZLIB)
endif()
agon_component(agon_datasets SOURCES ${AGON_DATASET_SOURCES} LIBRARIES ${readers} Iconv::Iconv)
agon_component(agon_convert SOURCES ${AGON_CONVERT_SOURCES} LIBRARIES ${readers})
include(tools/dev/cmake/data_plugins.cmake)
if(AGON_SITES)
  include(tools/dev/cmake/protocol.cmake)
endif()
if(AGON_FUZZ)
  add_subdirectory(tests/fuzz)
  return()
endif()
if(AGON_PRETRAINED)
  agon_component(agon_pretrained SOURCES ${AGON_PRETRAINED_SOURCES} LIBRARIES OpenSSL::Crypto)
  include(tools/dev/cmake/curl.cmake)
endif()
agon_component(agon_linalg HOT SOURCES ${AGON_LINALG_SOURCES})
agon_component(agon_core SOURCES ${AGON_CORE_SOURCES})
agon_component(agon_metrics SOURCES ${AGON_METRICS_SOURCES})
agon_component(agon_train SOURCES ${AGON_TRAIN_SOURCES})
if(AGON_AUTO)
  agon_component(agon_auto SOURCES ${AGON_AUTO_SOURCES})
endif()
if(AGON_AUDIT)
  agon_component(agon_audit HOT SOURCES ${AGON_AUDIT_SOURCES} LIBRARIES OpenSSL::Crypto)
endif()
agon_component(agon_algorithms SOURCES ${AGON_ALGORITHM_SOURCES})
include(tools/dev/cmake/presets.cmake)
if(AGON_SITES)
  agon_component(agon_sites SOURCES ${AGON_SITES_SOURCES} LIBRARIES OpenSSL::Crypto)
endif()
if(AGON_AUDIT)
  agon_component(agon_release SOURCES ${AGON_RELEASE_SOURCES} LIBRARIES OpenSSL::Crypto)
endif()
if(AGON_REPORTS)
  agon_component(agon_report SOURCES ${AGON_REPORT_SOURCES})
endif()
agon_component(agon_app SOURCES ${AGON_APP_SOURCES})
# The commands are in the library, because users' programs have them too.
find_package(CLI11 REQUIRED)
agon_component(agon_commands SOURCES ${AGON_COMMAND_SOURCES} LIBRARIES CLI11::CLI11)
target_compile_definitions(agon_commands PRIVATE AGON_BUILD_TYPE="${CMAKE_BUILD_TYPE}"
                                                 AGON_COMPILER="${CMAKE_CXX_COMPILER_ID}")
# Compiled separately, because compiler caches skip a source that embeds a file.
set_source_files_properties(algorithms/metrics/mnist_extractor.cpp PROPERTIES SKIP_UNITY_BUILD_INCLUSION ON
                            COMPILE_OPTIONS -Wa,-I${PROJECT_SOURCE_DIR}
                            OBJECT_DEPENDS ${PROJECT_SOURCE_DIR}/algorithms/metrics/mnist.safetensors)

if(AGON_SITES)
  include(tools/dev/cmake/grpc.cmake)
else()
  agon_skip_plugin(grpc "AGON_SITES is off; configure with -DAGON_SITES=ON")
endif()
if(AGON_REPORTS)
  include(tools/dev/cmake/report_assets.cmake)
  include(tools/dev/cmake/prometheus.cmake)
else()
  agon_skip_plugin(prometheus "AGON_REPORTS is off; configure with -DAGON_REPORTS=ON")
endif()
if(AGON_SANITIZE)  # the tests of the ordinary build run with this library: tools/dev/lib/sanitized
  add_subdirectory(tests/kernels/cuda_emulation)
  return()
endif()
add_subdirectory(tools)
if(AGON_TESTS AND CMAKE_CROSSCOMPILING)
  add_subdirectory(tests/arm)
elseif(AGON_TESTS AND NOT AGON_HAS_ALL_PARTS)
  message(STATUS "tests: SKIPPED, they need all parts")
elseif(AGON_TESTS)
  enable_testing()
  add_subdirectory(tests)
endif()
include(tools/dev/cmake/install.cmake)
if(SKBUILD)
  include(tools/dev/cmake/wheel.cmake)
endif()
