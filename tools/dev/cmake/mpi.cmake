# The MPI plugin, if this machine has MPI: opened only where mpirun started several processes.
find_package(MPI QUIET COMPONENTS CXX)
if(MPI_CXX_FOUND)
  message(STATUS "mpi plugin: yes")
  add_library(agon_mpi MODULE engine/comm/mpi/mpi_communicator.cpp engine/comm/mpi/neighbor_memory.cpp
                              engine/comm/mpi/staged_transfers.cpp)
  target_link_libraries(agon_mpi PRIVATE agon_engine MPI::MPI_CXX)
  target_compile_definitions(agon_mpi PRIVATE AGON_PLUGIN_ABI="${AGON_PLUGIN_ABI}" OMPI_SKIP_MPICXX MPICH_SKIP_MPICXX)
else()
  agon_skip_plugin(mpi "no MPI library was found")
endif()
