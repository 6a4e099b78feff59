"""The experiments of tools/reproduce. As a package, they cannot hide a module that a library imports, such as `kernels`."""
