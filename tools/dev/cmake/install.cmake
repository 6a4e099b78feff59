# cmake --install: the libraries with their headers, the tools, and a package for find_package(agon).
include(CMakePackageConfigHelpers)

install(TARGETS agon_engine agon EXPORT agonTargets)
foreach(program agon_cli agon_bench agon_cuda agon_grpc agon_mpi agon_nccl)
  if(TARGET ${program})
    # OPTIONAL, because `cmake --build --preset agon` builds only some targets. Plugins are loaded from libagon.so's folder.
    install(TARGETS ${program} OPTIONAL LIBRARY DESTINATION ${CMAKE_INSTALL_LIBDIR})
  endif()
endforeach()

# Headers keep their paths, so includes are the same inside and outside the project.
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
