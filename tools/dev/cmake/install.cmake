# cmake --install: the library with its headers, the tools, and a package for find_package(agon).
include(CMakePackageConfigHelpers)

install(TARGETS agon EXPORT agonTargets)
foreach(program agon_cli agon_bench agon_cuda agon_grpc agon_mpi agon_nccl)
  if(TARGET ${program})
    # If it was built (`cmake --build --preset agon` makes only what this machine can use). Plug-ins go beside libagon.so,
    # where they are looked for.
    install(TARGETS ${program} OPTIONAL LIBRARY DESTINATION ${CMAKE_INSTALL_LIBDIR})
  endif()
endforeach()

# Headers keep their rooms, so "engine/nn/batched_model.h" means the same inside and outside; a back end's own stay home.
foreach(header ${AGON_PUBLIC_HEADERS})
  get_filename_component(folder ${header} DIRECTORY)
  install(FILES ${PROJECT_SOURCE_DIR}/${header} DESTINATION ${CMAKE_INSTALL_INCLUDEDIR}/agon/${folder})
endforeach()

set(package_dir ${CMAKE_INSTALL_LIBDIR}/cmake/agon)
install(EXPORT agonTargets NAMESPACE agon:: DESTINATION ${package_dir})
configure_package_config_file(${CMAKE_CURRENT_LIST_DIR}/agonConfig.cmake.in ${PROJECT_BINARY_DIR}/agonConfig.cmake
                              INSTALL_DESTINATION ${package_dir})
write_basic_package_version_file(${PROJECT_BINARY_DIR}/agonConfigVersion.cmake COMPATIBILITY SameMinorVersion)
install(FILES ${PROJECT_BINARY_DIR}/agonConfig.cmake ${PROJECT_BINARY_DIR}/agonConfigVersion.cmake
        DESTINATION ${package_dir})
