add_subdirectory(kernels/cuda_emulation)
if(TARGET agon_cuda)
  add_subdirectory(kernels/ptx)
endif()
add_compile_options($<$<CONFIG:Release>:-Og>)  # tests compile in half the time; the code under test is optimized
set(bin ${CMAKE_RUNTIME_OUTPUT_DIRECTORY})
file(MAKE_DIRECTORY ${bin})

# add_device_test(NAME PROGRAM DEVICE ALGO FILTER) runs the cases of PROGRAM that match FILTER on a CUDA device.
function(add_device_test name program device algo filter)
  add_test(NAME ${name} COMMAND ${bin}/${program} --gtest_filter=${filter})
  set_tests_properties(${name} PROPERTIES TIMEOUT 900 COST 100  # long ones first
                       ENVIRONMENT "AGON_TEST_DEVICE=${device};AGON_CUDA_ALGO=${algo}")
  if(device STREQUAL cuda-ptx)
    # Interpreting each network's self-check would add four steps to a test.
    set_property(TEST ${name} APPEND PROPERTY ENVIRONMENT AGON_PTX_COVERAGE=${ptx_coverage_log} AGON_SELF_CHECK=0)
    set_tests_properties(${name} PROPERTIES FIXTURES_REQUIRED empty_ptx_log FIXTURES_SETUP full_ptx_log)
  endif()
endfunction()

# Every *_test.cpp is one test and one target, named after its file. Tests of device code (tests/support/devices.h) run
# as NAME on the CPU, and as NAME.cuda, which skips where there is no GPU (or fails, with AGON_REQUIRE_CUDA=1). They
# also run nvcc's output, as NAME.cuda-ptx; or as NAME.cuda-emulated if that would take too long, or there is no nvcc.
find_package(GTest REQUIRED)
file(CREATE_LINK ${PROJECT_SOURCE_DIR} ${CMAKE_BINARY_DIR}/source SYMBOLIC)  # tests/support/folders.h
include(GoogleTest)
# Precompiling these headers saves a third of a test's compile time. Targets that reuse them need identical options, so
# all use the compiler's default for position-independent code.
set(CMAKE_POSITION_INDEPENDENT_CODE OFF)
add_library(test_devices OBJECT support/devices.cpp support/main.cpp)
target_link_libraries(test_devices PRIVATE agon GTest::gtest)
target_precompile_headers(test_devices PRIVATE <gtest/gtest.h> <nlohmann/json.hpp> <fmt/format.h> <filesystem> <fstream>
                                               <functional> <random> <thread>)
file(GLOB_RECURSE AGON_TESTS_SOURCES CONFIGURE_DEPENDS *_test.cpp)
if(NOT TARGET agon_cuda_ptx)
  list(FILTER AGON_TESTS_SOURCES EXCLUDE REGEX "/ptx_test.cpp$")
endif()
add_custom_target(transports)
foreach(plugin agon_grpc agon_mpi)
  if(TARGET ${plugin})
    add_dependencies(transports ${plugin})
  endif()
endforeach()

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

# The files of a top-level folder share a program, each in its own namespace, and bin/NAME is a link to it
# (support/main.cpp). These have other options or libraries, register broken algorithms, or start themselves.
set(standalone communicator_test conformance_test cuda_test layers_test matrix_kernels_test mpi_test nccl_test ptx_test
               self_check_test stream_test)
foreach(source ${AGON_TESTS_SOURCES})
  get_filename_component(name ${source} NAME_WE)
  if(name IN_LIST standalone)
    add_to_program(${name} ${source})
  else()
    file(RELATIVE_PATH path ${CMAKE_CURRENT_SOURCE_DIR} ${source})
    string(REGEX REPLACE "/.*" _tests program ${path})
    add_to_program(${program} ${source})
    file(CREATE_LINK ${program} ${bin}/${name} SYMBOLIC)
    add_custom_target(${name})
    add_dependencies(${name} ${program})
  endif()
  file(STRINGS ${source} emulates REGEX "cuda-emulated")
  if(emulates)
    add_dependencies(${name} agon_cuda_emulated)
  endif()
  if(source MATCHES "/tests/datasets/[^/]*$")
    add_dependencies(${name} agon_data_plugins)
  elseif(source MATCHES "/tests/tools/[^/]*$" AND NOT name STREQUAL export_test)  # they run the program
    add_dependencies(${name} agon_cli agon_data_plugins transports)
  endif()
  add_test(NAME ${name} COMMAND ${bin}/${name})
  set_tests_properties(${name} PROPERTIES TIMEOUT 1800)  # cli_test takes over ten minutes under the sanitizers on a busy machine
  file(STRINGS ${source} on_devices REGEX "#include \"tests/.*/(devices|guarded|model_case|training).h\"")
  if(on_devices AND NOT name MATCHES "^(auto_on_gpu|cuda|nccl|sites|utilization)_test$")
    # Use agon's own kernels, whose results do not depend on the number of replicas. Tests of threads, and of ranks
    # that are simulated by threads, apply to the CPU only.
    set(left_out "*AnyNumberOfThreads*:*_threads:*_processes")
    add_device_test(${name}.cuda ${name} cuda tiles -${left_out})
    string(APPEND left_out ":Learning.*:*_learning:*_faults:*_checkpoints:*_recipe:*DoesNotDepend*/many_images*:Lipizzaner.EqualsCells*:Plan.*")  # too slow in emulation, or independent of the device
    if(TARGET agon_cuda_ptx AND NOT name MATCHES "^(class_aware|conformance|deadline|lipizzaner|training)_test$")
      add_device_test(${name}.cuda-ptx ${name} cuda-ptx tiles -${left_out}:*_large)
      if(name STREQUAL matrix_kernels_test)
        add_device_test(${name}.cuda-emulated ${name} cuda-emulated tiles *_large-${left_out})
      endif()
    else()
      add_device_test(${name}.cuda-emulated ${name} cuda-emulated tiles -${left_out})
    endif()
  endif()
endforeach()
# Their double-precision references take longer to run than to optimize.
set_source_files_properties(kernels/matrix_kernels_test.cpp engine/nn/layers_test.cpp PROPERTIES SKIP_PRECOMPILE_HEADERS ON
                            COMPILE_OPTIONS "-O2;-fopenmp-simd")
target_sources(cuda_test PRIVATE ${PROJECT_SOURCE_DIR}/kernels/cuda/mixing_plan.cpp)
target_link_libraries(stream_test PRIVATE agon_cpu)
target_link_libraries(nccl_test PRIVATE agon_cuda_emulated)
target_link_libraries(self_check_test PRIVATE agon_cuda_emulated)
target_include_directories(self_check_test PRIVATE kernels/cuda_emulation)
add_dependencies(nccl_test agon_nccl_emulated)
add_dependencies(cuda_test agon_cuda_stale agon_stand_in_driver agon_needy)
add_custom_target(emulated_devices)
add_dependencies(emulated_devices agon_cuda_emulated agon_nccl_emulated)
if(TARGET agon_cuda_ptx)
  add_dependencies(emulated_devices agon_cuda_ptx)
  add_dependencies(cuda_test agon_cuda_ptx)
  add_device_test(cuda_test.cuda-ptx cuda_test cuda-ptx tiles Streaming.*)
  target_link_libraries(ptx_test PRIVATE agon_cuda_ptx $<TARGET_OBJECTS:ptx_test_kernels>)
  add_dependencies(ptx_test ptx_test_kernels)
endif()

set_tests_properties(conformance_test matrix_kernels_test PROPERTIES COST 150)  # long ones
# Uses all cores by itself: its threads would wait for those of another test.
set_tests_properties(evaluation_test PROPERTIES RUN_SERIAL ON COST 200)
# Its processes wait for each other most of the time, so that two halves run side by side.
set_tests_properties(processes_test PROPERTIES COST 200 ENVIRONMENT "GTEST_TOTAL_SHARDS=2;GTEST_SHARD_INDEX=0")
add_test(NAME processes_test.more COMMAND ${bin}/processes_test)
set_tests_properties(processes_test.more PROPERTIES TIMEOUT 1800 COST 200 ENVIRONMENT "GTEST_TOTAL_SHARDS=2;GTEST_SHARD_INDEX=1")

# The other GEMM and convolution algorithms, against the same references.
set(algos cublas im2col cudnn cudnn-grouped)
set(suites Gemm Convolution Convolution Convolution)
foreach(algo suite IN ZIP_LISTS algos suites)
  set(program matrix_kernels_test)
  set(cases Rows/${suite}*.EqualsLoops/*)
  add_device_test(${program}.cuda.${algo} ${program} cuda ${algo} ${suite}.*:${cases})
  if(TARGET agon_cuda_ptx)
    add_device_test(${program}.cuda-ptx.${algo} ${program} cuda-ptx ${algo} ${cases}-*_large)
    string(APPEND cases _large)
  endif()
  add_device_test(${program}.cuda-emulated.${algo} ${program} cuda-emulated ${algo} ${suite}.*:${cases})
endforeach()
add_device_test(auto_on_gpu_test.cuda auto_on_gpu_test cuda "" *)  # with the autotuner, as users run it

# The AMX kernels with emulated tile instructions, on processors that have AVX512-BF16.
get_target_property(options agon_cpu COMPILE_OPTIONS)
if(EXISTS /proc/cpuinfo)
  file(READ /proc/cpuinfo processor)
endif()
if(options MATCHES "-mamx-bf16" AND processor MATCHES "avx512_bf16")
  set(emulated ${CMAKE_LIBRARY_OUTPUT_DIRECTORY}/amx-emulated)
  add_library(agon_cpu_amx_emulated SHARED ${PROJECT_SOURCE_DIR}/kernels/cpu/gemm/amx.cpp
                                           $<FILTER:$<TARGET_OBJECTS:agon_cpu>,EXCLUDE,/amx[.]cpp>)
  target_include_directories(agon_cpu_amx_emulated PRIVATE ${PROJECT_SOURCE_DIR})
  target_compile_options(agon_cpu_amx_emulated PRIVATE $<TARGET_PROPERTY:agon_cpu,COMPILE_OPTIONS>
                                                       -include ${CMAKE_CURRENT_SOURCE_DIR}/kernels/amx_emulation.h)
  target_link_libraries(agon_cpu_amx_emulated PRIVATE fmt::fmt Threads::Threads OpenMP::OpenMP_CXX ${DNNL_LIBRARY})
  target_link_options(agon_cpu_amx_emulated PRIVATE -Wl,-Bsymbolic-functions)
  set_target_properties(agon_cpu_amx_emulated PROPERTIES OUTPUT_NAME agon_cpu SOVERSION 0
                                                         LIBRARY_OUTPUT_DIRECTORY ${emulated}/glibc-hwcaps/x86-64-v4)
  add_dependencies(matrix_kernels_test agon_cpu_amx_emulated)
  add_test(NAME matrix_kernels_test.amx-emulated COMMAND matrix_kernels_test --gtest_filter=*bf16*)
  set_tests_properties(matrix_kernels_test.amx-emulated PROPERTIES TIMEOUT 900 ENVIRONMENT LD_LIBRARY_PATH=${emulated})
endif()

# The examples of training loops. The CUDA kernel of own_kernel is compiled for the emulator.
set(examples ${PROJECT_SOURCE_DIR}/tools/examples)
add_executable(own_loop ${examples}/own_loop.cpp)
target_link_libraries(own_loop PRIVATE agon::engine)
add_executable(own_kernel ${examples}/own_kernel/own_kernel.cpp ${examples}/own_kernel/sine.cu)
set_source_files_properties(${examples}/own_kernel/sine.cu PROPERTIES LANGUAGE CXX)
target_include_directories(own_kernel PRIVATE ${examples}/own_kernel kernels/cuda_emulation)
target_compile_definitions(own_kernel PRIVATE WITH_CUDA)
target_link_libraries(own_kernel PRIVATE agon::engine agon_cuda_emulated)
add_custom_target(examples)
add_dependencies(examples own_loop own_kernel transports agon_nccl_emulated)
foreach(source ${examples}/cyclegan ${examples}/dcgan ${examples}/fedprox ${examples}/pix2pix ${examples}/stylegan2
               ${examples}/wgan_gp tools/print_draws tools/faulty_program compatibility/save_critic)
  get_filename_component(program ${source} NAME)
  add_executable(${program} ${source}.cpp)
  target_link_libraries(${program} PRIVATE agon)
  add_dependencies(examples ${program})
endforeach()
foreach(program cyclegan fedprox pix2pix stylegan2)
  target_compile_options(${program} PRIVATE -include ${CMAKE_CURRENT_SOURCE_DIR}/tools/all_models.h)
endforeach()
# The example of an algorithm plugin.
add_library(md_gan_weighted MODULE ${PROJECT_SOURCE_DIR}/tools/examples/algorithm/md_gan_weighted.cpp)
target_link_libraries(md_gan_weighted PRIVATE agon)
set_target_properties(md_gan_weighted PROPERTIES POSITION_INDEPENDENT_CODE ON)
add_dependencies(plugin_test md_gan_weighted)
# The example of a layer and a term in a plugin.
file(GLOB sources ${PROJECT_SOURCE_DIR}/tools/examples/layer_and_term/*.cpp)
add_library(layer_and_term MODULE ${sources})
target_link_libraries(layer_and_term PRIVATE agon)
set_target_properties(layer_and_term PROPERTIES POSITION_INDEPENDENT_CODE ON)
add_dependencies(training_step_test layer_and_term)
set_target_properties(layer_and_term md_gan_weighted own_kernel PROPERTIES LINK_DEPENDS ${version_script})

# Injects faults into a program's file system calls, through LD_PRELOAD.
add_library(file_faults MODULE tools/file_faults.cpp)
target_link_libraries(file_faults PRIVATE ${CMAKE_DL_LIBS})
set_target_properties(file_faults PROPERTIES POSITION_INDEPENDENT_CODE ON)
add_dependencies(file_faults_test file_faults)
# Slows down the servers of tests that wait (support/paced).
add_library(slow_sends MODULE support/slow_sends.cpp)
set_target_properties(slow_sends PROPERTIES POSITION_INDEPENDENT_CODE ON)
add_dependencies(join_test slow_sends)

add_library(wrong_libraries MODULE support/wrong_libraries.cpp)
target_link_libraries(wrong_libraries PRIVATE ${CMAKE_DL_LIBS})
add_dependencies(bench_test layer_and_term agon_bench agon_nccl_emulated wrong_libraries)
add_dependencies(processes_test agon_nccl_emulated)
add_dependencies(communicator_test transports)
add_dependencies(mpi_test transports)
if(TARGET agon_nccl)
  add_dependencies(transport_test agon_nccl)
endif()

# Decodes images for the comparison with Pillow, pydicom and nibabel.
add_executable(print_frames datasets/print_frames.cpp)
target_link_libraries(print_frames PRIVATE agon)
add_dependencies(print_frames agon_data_plugins)

# The Python package, from build/python.
if(TARGET agon_python)
  set(python ${AGON_PYTHON_INTERPRETER})
else()  # The tests exist even so, because their labels tell tools/test to install nanobind.
  set(python sh -c "echo skipped: this build has no Python module && exit 77")
endif()
foreach(name api_test benchmark_test integrations_test)
  add_test(NAME python_${name} COMMAND ${python} ${CMAKE_CURRENT_SOURCE_DIR}/python/${name}.py --verbose)
  set_tests_properties(python_${name} PROPERTIES TIMEOUT 900 COST 100 SKIP_RETURN_CODE 77 ENVIRONMENT PYTHONPATH=${CMAKE_BINARY_DIR}/python)
endforeach()

# The direction of includes, and a test of that check.
add_test(NAME check_includes COMMAND ${PROJECT_SOURCE_DIR}/tools/dev/check-includes ${PROJECT_SOURCE_DIR})
add_test(NAME check_includes_catches COMMAND ${CMAKE_CURRENT_SOURCE_DIR}/tools/check_includes_test.sh)

add_test(NAME nvidia_test COMMAND ${CMAKE_COMMAND} -P ${CMAKE_CURRENT_SOURCE_DIR}/tools/nvidia_test.cmake)

# add_script_test(NAME SCRIPT ARGUMENT...) runs a script on this build. One that cannot run prints only "skipped: REASON".
function(add_script_test name script)
  add_test(NAME ${name} COMMAND ${CMAKE_CURRENT_SOURCE_DIR}/${script} ${CMAKE_BINARY_DIR} ${ARGN})
  set_tests_properties(${name} PROPERTIES TIMEOUT 1800 SKIP_REGULAR_EXPRESSION "^skipped: ")
endfunction()
add_executable(interpret engine/autograd/interpret.cpp)
target_link_libraries(interpret PRIVATE agon::engine)
add_script_test(autograd_fuzz_test engine/autograd/fuzz_test.py)
add_script_test(docs_test docs/docs_test.py)
add_script_test(image_formats_test datasets/image_formats_test.py)
add_script_test(reference_runs_test algorithms/presets/reference_runs_test.py)
add_script_test(compatibility_test compatibility/compatibility_test.py --verbose)
add_script_test(count_skips_test tools/count_skips_test.sh)
add_script_test(setup_test tools/setup_test.sh)
file(GLOB scripts CONFIGURE_DEPENDS tools/*_test.py)
list(FILTER scripts EXCLUDE REGEX "(launchers|masks)_test")
foreach(script ${scripts})
  get_filename_component(name ${script} NAME_WE)
  add_script_test(${name} tools/${name}.py --verbose)
endforeach()
add_script_test(masks_test.reading tools/masks_test.py --verbose -k .Reading)
add_script_test(masks_test tools/masks_test.py --verbose -k *.[A-QS-Z]*Test.*)  # the other classes
foreach(launcher slurm torchrun)
  add_script_test(launchers_test.${launcher} tools/launchers_test.py --verbose -k ${launcher})
endforeach()

add_subdirectory(tsan EXCLUDE_FROM_ALL)
include(labels.cmake)
