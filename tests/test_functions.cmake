# The functions that declare tests. A test can have these labels:
#
#   fast           It belongs to the edit loop: it takes at most about three seconds, and needs no further packages.
#   hostile        It tests damaged files or hostile peers, so CI repeats it under the sanitizers.
#   processes      Its processes wait for each other. It takes one of ctest's slots, where other tests take two.
#   release        It is left to tools/release-check, because of what it installs.
#   hub            It may use pretrained models. Other tests cannot see those that the machine has.
#   build:TARGET   tools/test builds this target for it,
#   pip:PACKAGE    installs this package from PyPI,
#   apt:GROUP      or installs this group of tools/dev/lib/setup.sh.
add_custom_target(fast_tests)
set(script_needs build:agon_with_plugins apt:references)
set(python_leaks ASAN_OPTIONS=detect_leaks=0)

# declare_test(NAME COMMAND word... [TIMEOUT seconds] [COST number] [ENVIRONMENT name=value...] [LABELS label...])
# Tests with a higher cost start earlier.
function(declare_test name)
  cmake_parse_arguments(PARSE_ARGV 1 arg "" "TIMEOUT;COST" "COMMAND;ENVIRONMENT;LABELS")
  add_test(NAME ${name} COMMAND ${arg_COMMAND})
  set(arg_PROCESSORS 2)
  if(processes IN_LIST arg_LABELS)
    set(arg_PROCESSORS 1)
    set(arg_COST 300)
  endif()
  if(NOT hub IN_LIST arg_LABELS)
    list(APPEND arg_ENVIRONMENT HF_HUB_OFFLINE=1 HF_HUB_CACHE=/nonexistent)
  endif()
  foreach(property COST ENVIRONMENT LABELS PROCESSORS TIMEOUT)
    set_property(TEST ${name} PROPERTY ${property} ${arg_${property}})
  endforeach()
endfunction()

# add_device_test(NAME PROGRAM DEVICE ALGO FILTER [label...]) runs the cases of PROGRAM that match FILTER on a CUDA
# device. On the device cuda, they skip where there is no GPU, or fail with AGON_REQUIRE_CUDA=1.
function(add_device_test name program device algo filter)
  set(labels build:${program} ${ARGN})
  string(REPLACE - _ plugin agon_${device})
  if(TARGET ${plugin})
    list(APPEND labels build:${plugin})
  endif()
  declare_test(${name} COMMAND ${bin}/${program} --gtest_filter=${filter} TIMEOUT 900 COST 100 LABELS ${labels}
               ENVIRONMENT AGON_TEST_DEVICE=${device} AGON_CUDA_ALGO=${algo})
  if(device STREQUAL cuda-ptx)
    # Interpreting each network's self-check would add four steps to a test.
    set_property(TEST ${name} APPEND PROPERTY ENVIRONMENT AGON_PTX_COVERAGE=${ptx_coverage_log} AGON_SELF_CHECK=0)
    set_tests_properties(${name} PROPERTIES FIXTURES_REQUIRED empty_ptx_log FIXTURES_SETUP full_ptx_log)
  endif()
endfunction()

# Tests of threads, and of ranks that are simulated by threads, apply to the CPU only.
set(only_on_cpu "*AnyNumberOfThreads*:*_threads:*_processes")
# These are too slow without a GPU, or do not depend on the device.
set(not_emulated "${only_on_cpu}:Learning.*:*_learning:*_faults:*_checkpoints:*/*_data:*_recipe:*DoesNotDepend*/many_images*")
string(APPEND not_emulated ":Lipizzaner.EqualsCells*:Plan.*")

# add_to_program(PROGRAM SOURCE) adds a file to a GoogleTest program, which it creates if necessary.
function(add_to_program program source)
  if(NOT TARGET ${program})
    add_executable(${program} $<TARGET_OBJECTS:test_devices>)
    target_link_libraries(${program} PRIVATE agon GTest::gtest ZLIB::ZLIB JPEG::JPEG Eigen3::Eigen ${CMAKE_DL_LIBS})
    target_precompile_headers(${program} REUSE_FROM test_devices)
  else()
    set_target_properties(${program} PROPERTIES UNITY_BUILD ${AGON_UNITY} UNITY_BUILD_BATCH_SIZE 12)
  endif()
  target_sources(${program} PRIVATE ${source})
endfunction()

# add_program_test(SOURCE [STANDALONE] [DEVICE cuda-ptx|cuda-emulated] [COST number] [LABELS label...] [DEPENDS target...])
# adds a test and a target that are named after a file of GoogleTest cases.
#
# The files of a top-level folder share a program, each in its own namespace, and bin/NAME is a link to it
# (support/main.cpp). A STANDALONE one has other options or libraries, registers broken algorithms, or starts itself.
#
# With DEVICE, the cases also run as NAME.cuda on a GPU, and on that device, which needs none. cuda-ptx interprets nvcc's
# output. cuda-emulated is faster, and takes its place if there is no nvcc.
function(add_program_test source)
  cmake_parse_arguments(PARSE_ARGV 1 arg STANDALONE "DEVICE;COST" "LABELS;DEPENDS")
  get_filename_component(name ${source} NAME_WE)
  if(arg_STANDALONE)
    add_to_program(${name} ${source})
  else()
    string(REGEX REPLACE "/.*" _tests program ${source})
    add_to_program(${program} ${source})
    file(CREATE_LINK ${program} ${bin}/${name} SYMBOLIC)
    add_custom_target(${name})
    add_dependencies(${name} ${program})
  endif()
  if(arg_DEPENDS)
    add_dependencies(${name} ${arg_DEPENDS})
  endif()
  if(fast IN_LIST arg_LABELS)
    add_dependencies(fast_tests ${name})
  endif()
  if(NOT arg_COST)
    set(arg_COST 0)
  endif()
  # cli_test takes over ten minutes under the sanitizers on a busy machine.
  declare_test(${name} COMMAND ${bin}/${name} TIMEOUT 1800 COST ${arg_COST} LABELS build:${name} ${arg_LABELS})
  if(NOT arg_DEVICE)
    return()
  endif()

  # The algorithm `tiles` uses agon's own kernels, whose results do not depend on the number of replicas.
  set(labels "")
  if(hub IN_LIST arg_LABELS)
    set(labels hub)
  endif()
  add_device_test(${name}.cuda ${name} cuda tiles -${only_on_cpu} ${labels})
  if(arg_DEVICE STREQUAL cuda-ptx AND TARGET agon_cuda_ptx)
    add_device_test(${name}.cuda-ptx ${name} cuda-ptx tiles -${not_emulated}:*_large ${labels})
  else()
    add_device_test(${name}.cuda-emulated ${name} cuda-emulated tiles -${not_emulated} ${labels})
  endif()
endfunction()

# add_script_test(SCRIPT [NAME name] [WITHOUT_AGON] [ARGUMENTS word...] [LABELS label...]) runs a script on this build.
# It needs the program and the reference libraries, unless it is WITHOUT_AGON. If it cannot run, it prints only
# "skipped: REASON".
function(add_script_test script)
  cmake_parse_arguments(PARSE_ARGV 1 arg WITHOUT_AGON NAME "ARGUMENTS;LABELS")
  if(NOT arg_NAME)
    get_filename_component(arg_NAME ${script} NAME_WE)
  endif()
  if(NOT arg_WITHOUT_AGON)
    list(APPEND arg_LABELS ${script_needs})
  endif()
  declare_test(${arg_NAME} COMMAND ${CMAKE_CURRENT_SOURCE_DIR}/${script} ${CMAKE_BINARY_DIR} ${arg_ARGUMENTS} TIMEOUT 1800
               ENVIRONMENT ${python_leaks} LABELS ${arg_LABELS})
  set_tests_properties(${arg_NAME} PROPERTIES SKIP_REGULAR_EXPRESSION "^skipped: ")
endfunction()

# add_unittest(...) is add_script_test() for Python's unittest. It lists its cases, so that the skipped ones are counted.
function(add_unittest)
  add_script_test(${ARGV} ARGUMENTS --verbose)
endfunction()
