# Labels the tests of tests/CMakeLists.txt. `fast` selects the tests of the edit loop. Labels with a colon tell tools/test
# what a test needs: build:TARGET, pip:PACKAGE, and apt:GROUP for a group of tools/dev/lib/setup.sh.

# Each takes at most about three seconds and needs no further packages. Together they must stay well under a minute.
set(fast
    algorithm_test annotations_test available_cores_test batched_model_test check_includes class_aware_test
    coevolution_test counting_device_test datasets_test elementwise_test fusion_test hash_index_test image_test
    inference_test layer_kernels_test layers_test link_simulator_test lipizzaner_test loss_test metrics_test network_test
    normalization_test optimizers_test packed_test partition_test path_pattern_test placement_test presets_test random_test rivals_test
    robust_test safetensors_test settings_test stream_test supervised_test synthetic_test
    tensor_kernels_test training_loop_test world_test)

# Tests of damaged files and of hostile peers, which CI repeats under the sanitizers.
set(hostile
    annotations_test arrays_test datasets_test image_dataset_test image_formats_test image_test index_test inference_test
    layout_test masks_test.reading packed_test path_pattern_test peer_fuzz_test protocol_test safetensors_test settings_test site_policy_test tls_test)

# Tests whose processes depend on each other. They mostly wait, so each takes one of ctest's slots, and other tests
# take two; tools/test has two slots a core, and one more.
set(processes
    communicator_test federation_test join_test mpi_test nccl_test peer_fuzz_test processes_test protocol_test
    run_end_test site_policy_test status_test tls_test launchers_test own_loop_test program_test stylegan2_test)

# Tests that are left to tools/release-check, for what they install.
set(release conventions_test launchers_test.slurm python_integrations_test)

# By default, a GoogleTest program needs itself and its device, and a script needs these.
set(script build:agon_with_plugins apt:references)
set(needs_compatibility_test ${script} build:save_critic)
set(needs_conventions_test ${script} apt:torch apt:torchvision pip:datasets)
set(needs_count_skips_test "")
set(needs_dashboard_test ${script} apt:browser)
foreach(test autograd_test inception_test pretrained_test training_step_test)
  set(needs_${test} build:${test} apt:references apt:torch)
endforeach()
set(needs_autograd_fuzz_test build:interpret apt:references apt:torch)
set(needs_check_includes "")
set(needs_check_includes_catches "")
set(needs_nvidia_test "")
set(needs_setup_test "")
set(needs_wheel_licenses_test "")
set(needs_docs_test ${script} build:agon_bench build:emulated_devices build:md_gan_weighted build:layer_and_term
    pip:onnx)  # for its NumPy
set(needs_export_test build:export_test apt:torch pip:onnx pip:onnxruntime)
set(needs_image_formats_test build:print_frames apt:references)
set(needs_index_test ${script} pip:pycocotools)
set(needs_launchers_test.slurm ${script} apt:slurm)
set(needs_launchers_test.torchrun ${script} apt:torch)
set(needs_masks_test ${script} pip:onnx pip:onnxruntime)
set(needs_masks_test.reading ${needs_masks_test})
set(needs_networks_test ${script} build:layer_and_term)
set(needs_peer_fuzz_test ${script} build:faulty_program)
set(needs_program_test ${script} build:examples)
set(needs_translation_test ${script} build:examples pip:onnx pip:onnxruntime)
set(needs_own_loop_test ${script} build:examples apt:torch)
set(needs_stylegan2_test ${needs_own_loop_test})
foreach(test protocol_test run_end_test site_policy_test)
  set(needs_${test} ${script} build:slow_sends)
endforeach()
set(needs_status_test ${script} build:file_faults build:slow_sends apt:prometheus)
set(needs_reproduce_test ${script} apt:plots apt:torch)
set(needs_python_api_test ${script} pip:nanobind)
if(TARGET agon_python)
  list(APPEND needs_python_api_test build:agon_python)
endif()
set(needs_python_benchmark_test ${needs_python_api_test} build:md_gan_weighted apt:plots apt:torch pip:optuna)
set(needs_python_integrations_test ${needs_python_api_test} apt:notebook apt:torch
    pip:datasets pip:mlflow-skinny pip:mypy pip:optuna pip:tensorboard)

add_custom_target(fast_tests)
get_directory_property(tests TESTS)
foreach(test ${tests})
  string(REGEX MATCH "^([^.]*)[.]?([^.]*)" _ ${test})  # PROGRAM.DEVICE.ALGORITHM
  set(program ${CMAKE_MATCH_1})
  string(REPLACE - _ device "agon_${CMAKE_MATCH_2}")
  if(DEFINED needs_${test})
    set(labels ${needs_${test}})
  elseif(TARGET ${program} AND TARGET ${device})
    set(labels build:${program} build:${device})
  elseif(TARGET ${program})
    set(labels build:${program})
  else()
    set(labels ${script})
  endif()
  foreach(label fast hostile release)
    if(test IN_LIST ${label})
      list(APPEND labels ${label})
    endif()
  endforeach()
  if(test IN_LIST fast AND TARGET ${test})
    add_dependencies(fast_tests ${test})
  endif()
  if(program IN_LIST processes)
    list(APPEND labels processes)
    set_tests_properties(${test} PROPERTIES PROCESSORS 1 COST 300)
  else()
    set_tests_properties(${test} PROPERTIES PROCESSORS 2)
  endif()
  if(NOT TARGET ${program})  # Python leaks
    set_property(TEST ${test} APPEND PROPERTY ENVIRONMENT ASAN_OPTIONS=detect_leaks=0)
  endif()
  set_property(TEST ${test} PROPERTY LABELS ${labels})
  if(NOT program MATCHES "^(auto_on_gpu|backbones|models|utilization)_test$")  # The others must not depend on which models a machine has.
    set_property(TEST ${test} APPEND PROPERTY ENVIRONMENT HF_HUB_OFFLINE=1 HF_HUB_CACHE=/nonexistent)
  endif()
endforeach()
