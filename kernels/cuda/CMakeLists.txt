# Builds libagon_cuda.so: kernels with nvcc, the rest with the host compiler. It links to the CUDA runtime, cuBLAS and,
# if found, cuDNN, but never to the driver's libcuda, which machines without a GPU lack.
add_library(agon_cuda MODULE)
agon_cuda_sources(agon_cuda kernel_sources)
target_include_directories(agon_cuda PRIVATE ${PROJECT_SOURCE_DIR} ${CUDAToolkit_INCLUDE_DIRS})
target_compile_definitions(agon_cuda PRIVATE AGON_CUDA_KIND="cuda")
set_target_properties(agon_cuda PROPERTIES CXX_VISIBILITY_PRESET hidden CUDA_VISIBILITY_PRESET hidden
                                           CUDA_STANDARD 20 CUDA_STANDARD_REQUIRED ON CUDA_RUNTIME_LIBRARY Static
                                           CUDA_ARCHITECTURES OFF)
# Machine code for each architecture from its own PTX, plus the newest PTX, which the driver compiles for newer GPUs.
list(TRANSFORM cuda_architectures REPLACE ".+" "--generate-code=arch=compute_\\0,code=sm_\\0" OUTPUT_VARIABLE code)
list(GET cuda_architectures -1 newest)
list(APPEND code --generate-code=arch=compute_${newest},code=compute_${newest})
# Fused multiply-adds are explicit in the formulas, so that all devices round identically. Tests read the PTX as text.
target_compile_options(agon_cuda PRIVATE
  "$<$<COMPILE_LANGUAGE:CUDA>:${code};--fmad=false;--no-compress;--expt-relaxed-constexpr;--diag-suppress=554;-Xcompiler=-Wall,-Wextra,-Wno-missing-field-initializers,-Wno-subobject-linkage>")
target_link_libraries(agon_cuda PRIVATE agon_engine CUDA::cublas ${cudnn_library} CUDA::cudart_static)
list(JOIN cuda_architectures , numbers)
set_source_files_properties(runtime/device.cpp PROPERTIES
                            COMPILE_DEFINITIONS "AGON_PLUGIN_ABI=\"${AGON_PLUGIN_ABI}\";AGON_CUDA_ARCHITECTURES=${numbers}")
if(cudnn_library)
  set_source_files_properties(conv/cudnn_conv.cpp PROPERTIES COMPILE_OPTIONS "-I${cudnn_include}")
else()
  set_source_files_properties(conv/cudnn_conv.cpp PROPERTIES COMPILE_DEFINITIONS AGON_WITHOUT_CUDNN)
endif()
