# The device "cuda-ptx": the objects that nvcc made for the CUDA plugin, the emulation's host code, and the interpreter.
# Only device.cpp, which holds the device's name, is compiled again.
set(device ${PROJECT_SOURCE_DIR}/kernels/cuda/runtime/device.cpp)
add_library(agon_cuda_ptx SHARED
            instructions.cpp interpreter.cpp kernel.cpp launch.cpp memory.cpp parser.cpp race_detector.cpp ${device}
            "$<FILTER:$<TARGET_OBJECTS:agon_cuda>,INCLUDE,[.]cu[.]o$>"
            "$<FILTER:$<TARGET_OBJECTS:agon_cuda_emulated>,EXCLUDE,([.]cu|/runtime/device[.]cpp)[.]o$>")
get_source_file_property(definitions ${device} TARGET_DIRECTORY agon_cuda_emulated COMPILE_DEFINITIONS)
set_source_files_properties(${device} PROPERTIES COMPILE_DEFINITIONS "${definitions};AGON_CUDA_KIND=\"cuda-ptx\"")
set_source_files_properties(instructions.cpp interpreter.cpp memory.cpp PROPERTIES COMPILE_OPTIONS "-O3;-fwrapv;-fno-strict-aliasing")
target_include_directories(agon_cuda_ptx PRIVATE $<TARGET_PROPERTY:agon_cuda_emulated,INCLUDE_DIRECTORIES>)
target_compile_options(agon_cuda_ptx PRIVATE $<TARGET_PROPERTY:agon_cuda_emulated,COMPILE_OPTIONS> -fno-semantic-interposition)
target_link_libraries(agon_cuda_ptx PRIVATE agon_engine)
set_target_properties(agon_cuda_ptx PROPERTIES CUDA_RUNTIME_LIBRARY None)

add_library(ptx_test_kernels OBJECT test_kernels.cu)
target_include_directories(ptx_test_kernels PRIVATE ${PROJECT_SOURCE_DIR})
target_compile_options(ptx_test_kernels PRIVATE $<TARGET_PROPERTY:agon_cuda,COMPILE_OPTIONS>)
set_target_properties(ptx_test_kernels PROPERTIES CUDA_STANDARD 20 CUDA_ARCHITECTURES OFF)

# The tests on cuda-ptx append to one log, which is emptied before them and checked after them.
set(log ${CMAKE_CURRENT_BINARY_DIR}/coverage.tsv)
set(ptx_coverage_log ${log} PARENT_SCOPE)
add_test(NAME coverage_test.cuda-ptx.reset COMMAND ${CMAKE_COMMAND} -E rm -f ${log})
add_test(NAME coverage_test.cuda-ptx COMMAND ${CMAKE_CURRENT_SOURCE_DIR}/check_coverage.py ${log})
set_tests_properties(coverage_test.cuda-ptx.reset PROPERTIES FIXTURES_SETUP empty_ptx_log)
set_tests_properties(coverage_test.cuda-ptx PROPERTIES FIXTURES_REQUIRED full_ptx_log)
add_test(NAME ptx_coverage_catches
         COMMAND ${CMAKE_CURRENT_SOURCE_DIR}/check_coverage.py ${CMAKE_CURRENT_SOURCE_DIR}/incomplete_coverage.tsv)
set_tests_properties(ptx_coverage_catches PROPERTIES
                     PASS_REGULAR_EXPRESSION "1 of 3 kernels.*only with small shapes: small.*never ran: unused.*FAILED")
