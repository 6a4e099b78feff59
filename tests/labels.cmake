# Labels the tests of tests/CMakeLists.txt. `fast` selects the tests of the edit loop. The other labels tell tools/test
# what a test needs: build:TARGET, pip:PACKAGE, and apt:GROUP for a group of tools/dev/lib/setup.sh.

# Each takes at most about three seconds and needs no further packages. Together they must stay well under a minute.
set(fast
    accountant_test algorithm_test annotations_test available_cores_test batched_model_test check_includes class_aware_test
    coevolution_test counting_device_test datasets_test dp_sgd_test elementwise_test image_test layer_kernels_test
    layers_test ledger_test link_simulator_test lipizzaner_test loss_test mean_embedding_test metrics_test network_test
    normalization_test optimizers_test packed_test partition_test placement_test presets_test random_test rivals_test
    robust_test safetensors_test secure_random_test segmenter_test settings_test stream_test synthetic_test
    tensor_kernels_test world_test)

# By default, a GoogleTest program needs itself and its device, and a script needs the program and the transports.
set(needs_check_includes "")
set(needs_check_includes_catches "")
set(needs_nvidia_test "")
set(needs_docs_test build:agon_cli build:agon_bench build:transports build:emulated_devices build:md_gan_weighted build:layer_and_term
    pip:onnx)  # for its NumPy
set(needs_export_test build:export_test pip:onnx pip:onnxruntime)
set(needs_image_formats_test build:print_frames)
set(needs_launchers_test build:agon_cli build:transports apt:slurm apt:torch)
set(needs_masks_test build:agon_cli build:transports pip:onnx pip:onnxruntime)
set(needs_networks_test build:agon_cli build:transports build:layer_and_term)
set(needs_status_test build:agon_cli build:transports apt:prometheus)
set(needs_summaries_test build:agon_cli apt:plots)
set(needs_reproduce_test build:agon_cli apt:plots)
set(needs_python_api_test build:transports pip:nanobind)
if(TARGET agon_python)
  list(APPEND needs_python_api_test build:agon_python)
endif()
set(needs_python_benchmark_test ${needs_python_api_test} build:md_gan_weighted apt:plots pip:optuna)
set(needs_python_integrations_test ${needs_python_api_test} pip:datasets pip:mlflow-skinny pip:mypy pip:optuna pip:tensorboard)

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
    set(labels build:agon_cli build:transports)
  endif()
  if(test IN_LIST fast)
    list(APPEND labels fast)
    if(TARGET ${test})
      add_dependencies(fast_tests ${test})
    endif()
  endif()
  set_property(TEST ${test} PROPERTY LABELS ${labels})
  if(NOT program MATCHES "^(backbones|models|utilization)_test$")  # The others must not depend on which models a machine has.
    set_property(TEST ${test} APPEND PROPERTY ENVIRONMENT HF_HUB_OFFLINE=1 HF_HUB_CACHE=/nonexistent)
  endif()
endforeach()
