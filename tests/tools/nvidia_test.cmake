# Tests tools/dev/cmake/nvidia.cmake on imitations of toolkits, wheels and nvidia-smi. Run with cmake -P.
cmake_minimum_required(VERSION 4.4)
include(${CMAKE_CURRENT_LIST_DIR}/../../tools/dev/cmake/nvidia.cmake)
set(root ${CMAKE_BINARY_DIR}/nvidia_test)
set(CMAKE_BINARY_DIR ${root})
file(REMOVE_RECURSE ${root})

function(expect found expected)
  if(NOT found STREQUAL expected)
    message(SEND_ERROR "expected \"${expected}\", found \"${found}\"")
  endif()
endfunction()

function(expect_architectures wanted known expected)
  agon_cuda_architectures(found "${wanted}" "${known}")
  expect("${found}" "${expected}")
endfunction()
set(cuda_12_0 50 52 53 60 61 62 70 72 75 80 86 87 89 90)  # nvcc --list-gpu-code
set(cuda_13_0 75 80 86 87 88 89 90 100 110 103 120 121)
expect_architectures(all "${cuda_12_0}" "70;75;80;86;89;90")
expect_architectures(all "${cuda_13_0}" "75;80;86;89;90;100;103;120")
expect_architectures("120;75;75" "${cuda_13_0}" "75;120")
expect_architectures(120 "${cuda_12_0}" 90)
expect_architectures(70 "${cuda_13_0}" "")

agon_cudnn_package(package 12 "70;80")
expect("${package}" "'nvidia-cudnn-cu12<9.11'")
agon_cudnn_package(package 13 75)
expect("${package}" nvidia-cudnn-cu13)

function(expect_gpus script expected)
  file(WRITE ${root}/bin/nvidia-smi "#!/bin/sh\n${script}\n")
  file(CHMOD ${root}/bin/nvidia-smi PERMISSIONS OWNER_READ OWNER_WRITE OWNER_EXECUTE)
  agon_local_gpus(found)
  expect("${found}" "${expected}")
endfunction()
set(ENV{PATH} "${root}/bin:$ENV{PATH}")
expect_gpus("echo 7.5; echo 12.0" "75;120")
expect_gpus("echo 'Driver/library version mismatch: 535.104'; exit 18" "")

# The imitation of nvcc accepts the host compilers that match the shell pattern `accepted`.
function(expect_host_compiler accepted expected expected_error)
  file(WRITE ${root}/bin/nvcc "#!/bin/sh
case $1 in
  ${accepted}) ;;
  *g++-12) echo 'math.h(7): error: rsqrt is incompatible'; exit 2 ;;
  *) echo 'error: #error -- unsupported GNU version! The nvcc flag -allow-unsupported-compiler ...'; exit 1 ;;
esac")
  file(CHMOD ${root}/bin/nvcc PERMISSIONS OWNER_READ OWNER_WRITE OWNER_EXECUTE)
  agon_find_host_compiler(${root}/bin/nvcc 75)
  expect("${host_compiler}" "${expected}")
  expect("${host_compiler_error}" "${expected_error}")
endfunction()
foreach(version 11 12 13 14)
  file(COPY_FILE ${root}/bin/nvidia-smi ${root}/bin/g++-${version})
endforeach()
unset(ENV{CUDAHOSTCXX})
expect_host_compiler("*" "" "")
expect_host_compiler("*g++-1[23]" ${root}/bin/g++-13 "")
expect_host_compiler(none "" "math.h(7): error: rsqrt is incompatible")
set(ENV{CUDAHOSTCXX} ${root}/bin/g++-14)  # The user's choice is not replaced.
expect_host_compiler("*g++-13" "" "error: #error -- unsupported GNU version!")

function(expect_nvcc expected)
  agon_find_nvcc(found)
  expect("${found}" "${expected}")
endfunction()
file(COPY ${root}/bin/nvcc DESTINATION ${root}/newer/bin)
unset(ENV{CUDACXX})
unset(ENV{CUDA_PATH})
set(ENV{CUDA_HOME} ${root}/without-nvcc)
expect_nvcc(${root}/bin/nvcc)
set(ENV{CUDA_HOME} ${root}/newer)  # as the message about a refused compiler advises
expect_nvcc(${root}/newer/bin/nvcc)
set(ENV{CUDACXX} ${root}/bin/nvcc)
expect_nvcc(${root}/bin/nvcc)

function(install_cudnn prefix include lib major minor)
  file(WRITE ${prefix}/${include}/cudnn.h "")
  file(WRITE ${prefix}/${include}/fmt.h "")
  file(WRITE ${prefix}/${include}/cudnn_version.h "#define CUDNN_MAJOR ${major}\n#define CUDNN_MINOR ${minor}\n")
  file(WRITE ${prefix}/${lib}/libcudnn.so.${major} "")
endfunction()
set(wheel ${root}/site-packages/nvidia/cudnn)
install_cudnn(${root}/toolkit include lib64 9 1)
install_cudnn(${root}/conda include lib 9 2)
install_cudnn(${root}/usr include/x86_64-linux-gnu lib/x86_64-linux-gnu 8 9)
install_cudnn(${wheel} include lib 9 10)
install_cudnn(${root}/old include lib 8 2)
file(WRITE ${root}/site-packages/nvidia/__init__.py "")
set(CUDAToolkit_TARGET_DIR ${root}/toolkit)
set(ENV{CONDA_PREFIX} ${root}/conda)
set(CMAKE_SYSTEM_PREFIX_PATH ${root}/old ${root}/usr)
set(ENV{PYTHONPATH} ${root}/site-packages)
unset(ENV{CUDNN_ROOT})

# Each prefix is chosen once those before it have lost their library.
agon_nvidia_prefixes(prefixes cudnn)
foreach(library ${root}/toolkit/lib64/libcudnn.so.9 ${root}/conda/lib/libcudnn.so.9
                ${root}/usr/lib/x86_64-linux-gnu/libcudnn.so.8 ${wheel}/lib/libcudnn.so.9)
  agon_find_nvidia_library(cudnn 8.8 ${prefixes})
  expect("${cudnn_library}" ${library})
  file(GLOB headers RELATIVE ${cudnn_include} ${cudnn_include}/*)
  expect("${headers}" "cudnn.h;cudnn_version.h")
  file(REMOVE ${library})
endforeach()

set(CUDNN_ROOT ${root}/old ${wheel})
agon_nvidia_prefixes(prefixes cudnn)
agon_find_nvidia_library(cudnn 8.8 ${prefixes})
expect("${cudnn_library}" "")
expect("${cudnn_status}"
       "expected version 8.8 or newer, found version 8.2 in ${root}/old and headers without libcudnn.so.9 in ${wheel}")

file(WRITE ${root}/usr/include/nccl.h "#define NCCL_MAJOR 2\n#define NCCL_MINOR 9\n#define NCCL_PATCH 6\n")
agon_find_nvidia_library(nccl 2.14 ${root}/usr)
expect("${nccl_status}" "expected version 2.14 or newer, found version 2.9 in ${root}/usr")
file(REMOVE_RECURSE ${root})
