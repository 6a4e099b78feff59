# A plugin is loaded only if it was compiled for the same version and against the same headers as libagon.so. This concerns
# one installation; processes on different machines compare kProtocolVersion instead.
function(agon_abi result)
  set(text "")
  foreach(header ${ARGN})
    file(READ ${header} contents)
    string(APPEND text "${contents}")
  endforeach()
  set_property(DIRECTORY APPEND PROPERTY CMAKE_CONFIGURE_DEPENDS ${ARGN})
  string(SHA256 hash "${text}")
  string(SUBSTRING ${hash} 0 12 hash)
  set(${result} ${hash} PARENT_SCOPE)
endfunction()

# Device and transport plugins report this ABI string when they are loaded.
agon_abi(backend_abi kernels/device.h kernels/error.h kernels/ops.h kernels/types.h kernels/runtime/plugin.h
                     kernels/runtime/gpu_assignment.h engine/comm/transport.h engine/comm/communicator.h engine/comm/rendezvous.h)
set(AGON_PLUGIN_ABI "${PROJECT_VERSION} (${backend_abi})")

# Plugins (agon --plugin) use the public headers. The constructors of their registrations have a symbol version, so the
# dynamic loader rejects an incompatible library before any of its code runs.
agon_abi(algorithm_abi ${AGON_PUBLIC_HEADERS})
set(version_script ${PROJECT_BINARY_DIR}/generated/agon.version)
file(CONFIGURE OUTPUT ${version_script}
     CONTENT "AGON_ALGORITHMS_${PROJECT_VERSION}_${algorithm_abi} { global: _ZN4agon21AlgorithmRegistrationC*; _ZN4agon17LayerRegistrationC*; _ZN4agon16TermRegistrationC*; };\n")
