# Builds libagon_cuda.so: kernels with nvcc, the rest with the host compiler. It links to the CUDA runtime, cuBLAS and
# cuDNN, but never to the driver's libcuda, which machines without a GPU lack.
file(GLOB_RECURSE sources CONFIGURE_DEPENDS *.cpp *.cu)
add_library(agon_cuda MODULE ${sources})
target_include_directories(agon_cuda PRIVATE ${PROJECT_SOURCE_DIR} ${CUDNN_INCLUDE_DIR} ${CUDAToolkit_INCLUDE_DIRS})
target_compile_definitions(agon_cuda PRIVATE AGON_CUDA_KIND="cuda")
set_target_properties(agon_cuda PROPERTIES CXX_VISIBILITY_PRESET hidden CUDA_VISIBILITY_PRESET hidden
                                           CUDA_STANDARD 20 CUDA_STANDARD_REQUIRED ON CUDA_RUNTIME_LIBRARY Static
                                           CUDA_ARCHITECTURES OFF)
# Machine code for each architecture, plus PTX of the oldest, which the driver compiles for newer GPUs.
list(GET AGON_CUDA_ARCHITECTURES 0 oldest)
list(TRANSFORM AGON_CUDA_ARCHITECTURES PREPEND sm_ OUTPUT_VARIABLE code)
list(JOIN code "," code)
# Fused multiply-adds are explicit in the formulas, so that all devices round identically.
target_compile_options(agon_cuda PRIVATE
  "$<$<COMPILE_LANGUAGE:CUDA>:--generate-code=arch=compute_${oldest},code=[compute_${oldest},${code}];--fmad=false;--expt-relaxed-constexpr;--diag-suppress=554;-Xcompiler=-Wall,-Wextra,-Wno-missing-field-initializers>")
target_link_libraries(agon_cuda PRIVATE fmt::fmt spdlog::spdlog CUDA::cublas ${CUDNN_LIBRARY} CUDA::cudart_static)
set_source_files_properties(runtime/device.cpp PROPERTIES COMPILE_DEFINITIONS AGON_PLUGIN_ABI="${AGON_PLUGIN_ABI}")
