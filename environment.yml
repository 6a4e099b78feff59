# What agon needs to build, from conda-forge: for any x86-64 Linux with glibc 2.28 or newer, without root.
# `AGON_CONDA=1 tools/quickstart` creates and uses this environment, and adds GCC 16; see docs/how-to/install.md.
name: agon
channels:
  - conda-forge
  - nodefaults
dependencies:
  # Toolchain. This GCC is the newest that nvcc accepts as its host compiler; the runtime libraries are those of GCC 16.
  # The sysroot sets the oldest glibc that the programs run on.
  - gxx_linux-64=14
  - libstdcxx>=16
  - libgomp>=16
  - sysroot_linux-64=2.28
  - cmake>=4.4
  - ninja
  - ccache
  # Libraries
  - benchmark
  - cli11
  - eigen=5
  - fmt=12
  - gtest
  - hdf5
  # The default build links LZO, which would bring the GPL into the wheel.
  - libarchive * lgpl*
  - libcurl
  - libgrpc
  # For its copy of GDCM, because the package gdcm lacks the headers.
  - libitk-devel>=5.4.7,<5.5
  - libjpeg-turbo
  - libpng
  - libprotobuf
  - libtiff>=4.5
  - libutf8proc
  - libzip
  - libwebp-base
  - nlohmann_json
  - onednn 3.* omp*
  - openmpi=5
  - openssl
  - prometheus-cpp
  - spdlog>=1.17
  - tomlplusplus
  - xxhash
  - zlib
  # For the tests
  - curl
  - python=3.13
  - numpy
  - pillow
  # GPUs. CUDA 13 drops sm_70 and needs a newer driver.
  - cuda-version=12.9
  - cuda-nvcc
  - cuda-cuobjdump
  - libcublas-dev
  # 9.10 is the last version for sm_70.
  - cudnn=9.10
  - nccl
