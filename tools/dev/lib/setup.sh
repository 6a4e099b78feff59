# Installs what agon needs, from apt or conda-forge, and builds it. Shared by tools/quickstart, tools/test and .ci/run.
# Source it, then call `install_packages GROUP...`; or run it: bash tools/dev/lib/setup.sh GROUP...
# shellcheck shell=bash

# Prints the available memory, and the limits of this process's cgroup and its ancestors (v1 and v2), in bytes.
memory_limits() {
  local group
  awk '/^MemAvailable/ { printf "%.0f\n", $2 * 1024 }' /proc/meminfo
  sed -n 's|^0::|/.|p; s|^[0-9]*:memory:|/memory|p' /proc/self/cgroup 2>/dev/null | while read -r group; do
    while [ -n "$group" ]; do
      grep -hs '^[0-9]' "/sys/fs/cgroup$group"/memory.{max,limit_in_bytes}
      group=${group%/*}
    done
  done || true
}

# A compiler process needs up to 1.5 GB, so the memory limits ninja's jobs.
jobs=$(memory_limits | awk -v n="$(nproc)" '$1 / 1.5e9 < n { n = int($1 / 1.5e9) } END { print(n < 1 ? 1 : n) }')
export CMAKE_BUILD_PARALLEL_LEVEL=${CMAKE_BUILD_PARALLEL_LEVEL:-$jobs}

agon_cache=${XDG_CACHE_HOME:-$HOME/.cache}/agon

# The command that the user has typed, for advice that repeats it.
user_command=tools/quickstart
[ ${#BASH_SOURCE[@]} -eq 1 ] || user_command=$(printf '%q ' "$0" "$@")

# Shares ccache between build folders, and between checkouts in different folders. Runs in the repository's root. The other
# settings are needed for precompiled headers.
use_ccache() {
  export CXX=${CXX:-g++}  # ccache does not recognize GCC by the name c++, and would reuse nothing that has a precompiled header
  export CMAKE_CXX_COMPILER_LAUNCHER=ccache CMAKE_CUDA_COMPILER_LAUNCHER=ccache CXXFLAGS=${CXXFLAGS:+$CXXFLAGS }-fpch-preprocess
  export CCACHE_BASEDIR=$PWD CCACHE_NOHASHDIR=yes
  export CCACHE_SLOPPINESS=pch_defines,time_macros,include_file_mtime,include_file_ctime,locale
}

# Prints the packages of a group; add new dependencies here and to environment.yml.
packages_of() {
  case "$1" in
    compiler) echo g++ ca-certificates ;;  # for the headers of the C library, and as the host compiler of nvcc
    build) echo ninja-build g++ libdnnl-dev libeigen3-dev libcli11-dev libtomlplusplus-dev nlohmann-json3-dev \
      libfmt-dev libspdlog-dev zlib1g-dev libjpeg-dev libpng-dev libarchive-dev libzip-dev libxxhash-dev \
      libutf8proc-dev libstb-dev libtiff-dev libwebp-dev libgdcm-dev libnifti2-dev libniftiio-dev libhdf5-dev \
      libbenchmark-dev libopenmpi-dev openmpi-bin libgrpc++-dev libprotobuf-dev protobuf-compiler libssl-dev openssl \
      prometheus-cpp-dev libcurl4-openssl-dev ca-certificates ;;
    test) echo libgtest-dev python3 curl ;;
    docs) echo mkdocs mkdocs-material doxygen ;;
    bundle) echo patchelf pigz python3 ;;
    lint) echo git clang-format shellcheck ;;
    references) echo python3-pil python3-gdcm python3-h5py python3-nibabel python3-pydicom python3-skimage python3-tifffile \
      python3-pandas python3-scipy python3-grpcio python3-protobuf strace ;;
    browser) echo chromium chromium-driver python3-selenium ;;
    notebook) echo python3-nbclient python3-ipykernel ;;
    deploy) echo podman crun netavark aardvark-dns catatonit iptables iproute2 procps docker-compose systemd systemd-container ;;
    ccache | debootstrap | gcovr | prometheus) echo "$1" ;;
    pip) echo python3-pip ;;
    tidy) echo git clang-tidy-22 ;;
    clang) echo clang-22 libomp-22-dev ;;
    fuzz) echo clang-22 libclang-rt-22-dev libomp-22-dev ;;
    arm) echo g++-aarch64-linux-gnu qemu-user ;;
    arm_libraries) echo libdnnl-dev libeigen3-dev libcli11-dev libtomlplusplus-dev nlohmann-json3-dev libfmt-dev libspdlog-dev \
      zlib1g-dev libjpeg-dev libpng-dev libarchive-dev libzip-dev libxxhash-dev libutf8proc-dev libbenchmark-dev libgtest-dev ;;  # of the core
    data) echo dataset-fashion-mnist ;;
    nvcc) compiler_for_nvcc ;;
    venv) echo python3-venv python3-dev ;;  # for what comes from PyPI, and the Python module
    plots) echo python3-matplotlib python3-scipy ;;
    images) echo python3-pil python3-tifffile ;;
    torch) echo python3-torch libopenblas0-pthread ;;
    torchvision) echo python3-torchvision ;;
    slurm) echo slurmctld slurmd slurm-client munge ;;
    mpich) echo mpich ;;  # for mpiexec.mpich. Open MPI has the higher priority, so it stays the default.
    *) echo "setup: unknown package group '$1'; see packages_of in ${BASH_SOURCE[0]}" >&2; return 2 ;;
  esac
}

package_installed() {
  [[ $(dpkg-query -W -f='${db:Status-Status}' "$1" 2>/dev/null) == installed* ]]  # once for each architecture
}

# Succeeds if apt has a real package of this name, or has no lists yet. Ubuntu's chromium only stands for a snap.
package_offered() { [ -n "$(apt-cache show "$1" 2>/dev/null)" ] || [ -z "$(apt-get indextargets 2>/dev/null)" ]; }

# Prints the path of the nvcc that CMake will use (agon_find_nvcc in tools/dev/cmake/nvidia.cmake). Fails if there is none.
find_nvcc() {
  local PATH=${CUDA_HOME:+$CUDA_HOME/bin:}${CUDA_PATH:+$CUDA_PATH/bin:}$PATH:/usr/local/cuda/bin
  command -v "${CUDACXX:-nvcc}" || command -v nvcc
}

# Prints the package of the newest GCC that the system's nvcc accepts, if it refuses the default one.
compiler_for_nvcc() {
  local nvcc refusal version
  nvcc=$(find_nvcc) || return 0
  refusal=$("$nvcc" -E -x cu /dev/null 2>&1 >/dev/null) || true
  [[ $refusal =~ "gcc versions later than "([0-9]+) ]] || return 0
  for version in $(seq "${BASH_REMATCH[1]}" -1 11); do
    if package_offered "g++-$version"; then echo "g++-$version"; return; fi
  done
}

# Runs apt-get non-interactively as root, waiting for the lock if another instance holds it. sudo clears the environment,
# and a proxy's URL may hold a password, so those variables go through a pipe: other users can read arguments, and sudo logs them.
apt_get() {
  local name as_root=()
  [ "$(id -u)" -eq 0 ] || as_root=(sudo)
  for name in http_proxy https_proxy no_proxy; do
    [ -z "${!name:-}" ] || printf '%s=%s\0' "$name" "${!name}"
  done | "${as_root[@]}" bash -c 'while IFS= read -rd "" variable; do export "$variable"; done; exec "$@" </dev/null' bash \
    env DEBIAN_FRONTEND=noninteractive apt-get -q -o DPkg::Lock::Timeout=300 "$@"
}

can_use_apt() { command -v apt-get && { [ "$(id -u)" -eq 0 ] || { command -v sudo && sudo true; }; }; } >/dev/null

# Installs the missing packages of the given groups. Uses neither apt nor the network if none is missing. The optional
# groups are those that some supported system lacks.
install_packages() {
  local group package packages missing=() optional=()
  for group in "$@"; do
    packages=$(packages_of "$group") || return 2
    for package in $packages; do
      package_installed "$package" && continue
      case "$group" in
        data | nvcc | browser | torch | torchvision) ! package_offered "$package" || optional+=("$package") ;;
        *) missing+=("$package") ;;
      esac
    done
  done
  [ ${#missing[@]} -eq 0 ] && [ ${#optional[@]} -eq 0 ] && return 0

  if ! can_use_apt; then
    echo "setup: cannot run apt-get as root; continuing without these packages:" "${missing[@]}" "${optional[@]}" >&2
    return 0
  fi
  local log
  log=$(mktemp)
  echo "setup: installing ${missing[*]} ${optional[*]}"
  apt_get update >"$log" 2>&1 || tail -n 3 "$log" >&2  # an old package list may still do
  if [ ${#missing[@]} -gt 0 ] && ! apt_get install -y --no-install-recommends "${missing[@]}" >"$log" 2>&1; then
    tail -n 8 "$log" >&2
    echo "setup: could not install ${missing[*]}; check the network and the package sources, or set AGON_CONDA=1 to" \
      "use conda-forge instead" >&2
    rm -f "$log"
    return 1
  fi
  for package in "${optional[@]}"; do
    { package_offered "$package" && apt_get install -y --no-install-recommends "$package" >"$log" 2>&1; } ||
      echo "setup: could not install $package; continuing without it"
  done
  rm -f "$log"
}

# unpack_packages FOLDER ARCHITECTURE PACKAGE...: unpacks packages and their dependencies into a new folder. apt gets a
# state of its own, so this needs no root, and the system stays as it is. Fails without apt.
unpack_packages() (
  command -v apt-get >/dev/null || return
  echo "setup: unpacking ${*:3} into $1"
  mkdir -p "$(dirname "$1")" && stage=$(mktemp -d "$1.XXXXXX") && cd "$stage" || return
  trap 'rm -rf "$stage"' EXIT
  mkdir -p {lists,archives}/partial files/usr/lib && ln -s usr/lib files/lib && touch status || return
  local file apt=(apt-get -qq -o "APT::Architecture=$2" -o "APT::Architectures=$2" -o "APT::Sandbox::User=$(id -un)"
    -o "Dir::State=$stage" -o "Dir::State::status=$stage/status" -o "Dir::Cache=$stage")
  "${apt[@]}" update >/dev/null || true  # The source that fails may not be needed.
  "${apt[@]}" install --download-only --no-install-recommends "${@:3}" || return
  for file in archives/*.deb; do
    dpkg-deb --fsys-tarfile "$file" | tar -x --keep-directory-symlink -C files || return
  done
  find files -lname '/*' | while read -r file; do ln -sfn "$1$(readlink "$file")" "$file"; done
  mv files "$1"
)

# create_conda_environment FILE PREFIX: creates an environment with the first client that is installed, or else with
# py-rattler, the conda project's client on PyPI. Python 3.8 and 3.9 get an older version of it.
create_conda_environment() {
  if command -v micromamba >/dev/null; then
    micromamba create --quiet --yes --prefix "$2" --file "$1"
  elif command -v conda >/dev/null; then
    conda env create --quiet --prefix "$2" --file "$1"
  else
    python3 -m pip --version >/dev/null 2>&1 || install_packages pip
    python3 -m pip install --quiet --disable-pip-version-check --upgrade --target "$2-client" 'py-rattler<=0.30.0' 'pyyaml<=6.0.5' &&
      PYTHONPATH=$2-client python3 "$(dirname "${BASH_SOURCE[0]}")/create-environment.py" "$1" "$2"
  fi
}

# conda_packages PREFIX SPEC...: creates an environment with these packages from conda-forge, unless it has them.
conda_packages() {
  [ "${*:2}" != "$(cat "$1/agon-specs" 2>/dev/null)" ] || return 0
  echo "setup: installing ${*:2} into $1"
  rm -rf "$1"
  mkdir -p "$(dirname "$1")"
  { printf 'channels: [conda-forge, nodefaults]\ndependencies:\n'; printf '  - %s\n' "${@:2}"; } >"$1.yml"
  create_conda_environment "$1.yml" "$1" && echo "${*:2}" >"$1/agon-specs"
}

# conda_python VERSION PACKAGE...: prints the path of a Python from conda-forge with these packages from PyPI. Creates its
# environment in the cache folder first if it is missing or lacks them.
conda_python() {
  local prefix=$agon_cache/python-$1
  if [[ $(cat "$prefix/installed" 2>/dev/null) != "$*"* ]]; then
    rm -rf "$prefix"
    conda_packages "$prefix" "python=$1" pip || return
    [ $# -eq 1 ] || "$prefix/bin/python" -m pip install --quiet --root-user-action ignore "${@:2}" || return
    echo "$*" >"$prefix/installed"
  fi >&2
  echo "$prefix/bin/python"
}

# GCC 16 needs an environment of its own, because the packages of nvcc refuse to share one with it.
conda_gcc=gxx_impl_linux-64=16

is_current_compiler() { [ "$("$1" -dumpversion 2>/dev/null | cut -d. -f1)" -ge 16 ] 2>/dev/null; }
has_current_cmake() { printf '%s\n' 4.4 "$(cmake --version 2>/dev/null | sed -n 's/^cmake version //p')" | sort -CV; }

# Succeeds if the compiler and CMake are new enough for CMakeLists.txt.
has_toolchain() { is_current_compiler "${CXX:-c++}" && has_current_cmake; }

is_conda_build() { grep -qs '^CMAKE_CXX_COMPILER:.*-conda-' build/CMakeCache.txt; }
is_conda_active() { [[ ${CXX:-} == *-conda-* && -e ${CONDA_PREFIX:-}/include/dnnl.hpp ]] && has_toolchain; }

# Activates the environment of environment.yml in the cache folder, with GCC 16. Creates it first if it is missing or
# outdated.
activate_conda() {
  local prefix=$agon_cache/conda specs script options=$-
  if [ "$(uname -m)" != x86_64 ]; then
    echo "setup: environment.yml is for x86-64, but this machine is $(uname -m); install GCC 16 and CMake 4.4, and either use" \
      "Debian 12, Ubuntu 24.04 or newer with sudo, or install the libraries of environment.yml yourself and set AGON_CONDA=0" >&2
    return 1
  fi
  specs=$(grep -v '^ *#' environment.yml)
  if [ "$specs" != "$(cat "$prefix/agon-specs" 2>/dev/null)" ]; then
    echo "setup: installing environment.yml from conda-forge into $prefix; this downloads 2 GB"
    rm -rf "$prefix"
    create_conda_environment environment.yml "$prefix" || {
      echo "setup: could not create the environment; it needs the network, and micromamba, conda, or python3 (3.8 or" \
        "newer) with pip. Miniforge provides conda without root" >&2
      return 1
    }
    echo "$specs" >"$prefix/agon-specs"
  fi
  conda_packages "$agon_cache/gcc" "$conda_gcc" || return
  export CONDA_PREFIX=$prefix PATH=$prefix/bin:$PATH
  unset CUDACXX CUDAHOSTCXX CUDA_HOME CUDA_PATH  # they name the system's
  set +u  # the packages' scripts read unset variables
  # shellcheck source=/dev/null
  for script in "$prefix"/etc/conda/activate.d/*.sh; do source "$script" >/dev/null; done
  # CMakeLists.txt takes the libraries from the environment that has the compiler. The sysroot must be that of nvcc's
  # host compiler, whose folders CMake passes to the linker.
  export CXX=$prefix/bin/x86_64-conda-linux-gnu-g++-16
  [ -e "$CXX" ] || printf '#!/usr/bin/env bash\nexec %q --sysroot=%q "$@"\n' "$agon_cache/gcc/bin/x86_64-conda-linux-gnu-g++" \
    "$prefix/x86_64-conda-linux-gnu/sysroot" | install /dev/stdin "$CXX"
  [[ $options != *u* ]] || set -u
}

# Succeeds if the dependencies should come from conda-forge: if AGON_CONDA is 1, or if it is unset and conda is already
# in use, or the system's compiler, CMake or packages are too old, or those cannot be installed.
needs_conda() {
  case "${AGON_CONDA:-}" in
    1) return 0 ;;
    0) return 1 ;;
    ?*) echo "setup: expected 0 or 1 as AGON_CONDA, got $AGON_CONDA" >&2; exit 2 ;;
  esac
  if is_conda_active || is_conda_build; then return 0; fi
  if ! has_toolchain; then
    echo "setup: found no GCC 16 and CMake 4.4, so the compiler and the libraries come from conda-forge; see docs/how-to/install.md"
    return 0
  fi
  [ ! -e build/build.ninja ] || return 1
  local glibc package
  glibc=$(getconf GNU_LIBC_VERSION)
  [ "${glibc#glibc 2.}" -ge 36 ] || return 0  # older than Debian 12, as Ubuntu 22.04 is
  for package in $(packages_of build) $(packages_of test); do
    package_installed "$package" || { ! can_use_apt; return; }
  done
  return 1
}

# Provides the dependencies of the build. Unless they come from conda-forge, which must need no root, also installs the
# given groups. Runs in the repository's root.
# shellcheck disable=SC2120  # Other scripts pass groups.
set_up_dependencies() {
  if needs_conda; then
    is_conda_active || activate_conda
  else
    install_packages build test "$@" && install_packages nvcc  # nvcc needs a compiler to say that it refuses it
  fi
}

build_log=build/build.log

# Prints the first error of the build, where its log is, and what to do.
explain_failed_build() {
  local error
  error=$(awk '/^-- / { next }
               /^CMake Error/ { lines = 4 }
               !lines && /error:|(error|fatal) +:|undefined reference to|ld: cannot/ { lines = 1 }
               lines && NF { print; if (--lines == 0) exit }' $build_log)
  printf '\nsetup: the build failed. The first error is:\n\n%s\n\n' "${error:-$(tail -n 3 $build_log)}"
  echo "The whole log is in $PWD/$build_log."
  if grep -q 'No space left on device' $build_log; then
    printf 'A disk is full. Make room here and in %s, and run:\n\n    %s\n' "${TMPDIR:-/tmp}" "${user_command% }"
  elif grep -qE 'Killed|out of memory|memory exhausted' $build_log; then
    printf 'The compiler ran out of memory. Make sure that 2 GB of memory or swap are free, and compile one file at a time:\n\n    %s\n' \
      "CMAKE_BUILD_PARALLEL_LEVEL=1 ${user_command% }"
  elif is_conda_active || [ "$(uname -m)" != x86_64 ]; then
    echo "Please report this to agon's maintainers, with that log."
  else
    printf 'To build with the compiler and libraries of conda-forge instead, which needs no root, run:\n\n    AGON_CONDA=1 %s\n' "${user_command% }"
  fi
}

# run_cmake ARGUMENT...: runs CMake on build/, one process at a time, since ninja has no lock of its own. Adds the output
# to the log, in English, and explains a failure.
run_cmake() {
  (set -o pipefail; LC_ALL=C flock build/.lock cmake "$@" 2>&1 | tee -a $build_log) && return
  explain_failed_build >&2
  return 1
}

# Succeeds if CMake's cache is from before the sources were moved, or names a compiler that is too old or has been
# removed, as by an upgrade of the CUDA toolkit.
is_cache_outdated() {
  local compiler
  [ -e build/CMakeCache.txt ] || return 1
  [ "$(sed -n 's/^CMAKE_HOME_DIRECTORY:INTERNAL=//p' build/CMakeCache.txt)" -ef . ] || return 0
  is_current_compiler "$(sed -n 's/^CMAKE_CXX_COMPILER:[A-Z]*=//p' build/CMakeCache.txt)" || return 0
  while read -r compiler; do
    [ -x "$compiler" ] || return 0
  done < <(sed -n 's|^CMAKE_[A-Z_]*_COMPILER:[A-Z]*=/|/|p' build/CMakeCache.txt)
  return 1
}

# Configures build/, and starts a new log. Starts afresh if the compiler or the folder has changed.
configure_build() {
  if ! mkdir -p build/bin 2>/dev/null || [ ! -w build ]; then
    printf 'setup: cannot write to %s. If an earlier build ran as root, take its files over:\n\n    sudo chown -R %q %q && %s\n' \
      "$PWD/build" "$(id -un)" "$PWD" "${user_command% }" >&2
    return 1
  fi
  if [ "$(is_conda_active && echo yes)" != "$(is_conda_build && echo yes)" ] || is_cache_outdated; then
    rm -rf build/CMakeCache.txt build/CMakeFiles build/bin/mpirun build/references
  fi
  if is_conda_active; then ln -sf "$CONDA_PREFIX/bin/mpirun" build/bin/; fi  # for agon launch outside the environment
  rm -f $build_log
  run_cmake --preset default
}

# Configures build/ and builds a preset.
build_preset() { configure_build && run_cmake --build --preset "$1"; }

# Installs Apache Arrow into the cache folder unless it is there, and configures build/ with it. Older versions of Python
# get an older one.
add_arrow() {
  local version=27.0.0
  local folder=$agon_cache/arrow-$version
  if [ ! -d "$folder" ]; then
    echo "setup: installing Apache Arrow into $folder"
    python3 -m pip --version >/dev/null 2>&1 || install_packages pip
    rm -rf "$folder.new"
    python3 -m pip install --quiet --disable-pip-version-check --no-deps --only-binary :all: --target "$folder.new" "pyarrow<=$version" || return
    mv "$folder.new" "$folder"
  fi
  run_cmake --preset default "-DAGON_ARROW=$folder/pyarrow" >/dev/null
}

# install_references PACKAGE...: adds packages that Debian lacks from PyPI to the virtual environment build/references,
# in the versions of tests/constraints.txt.
install_references() {
  local folder=build/references python=/usr/bin/python3 package missing=()
  cmp -s tests/constraints.txt $folder/constraints.txt || rm -f $folder/installed
  for package; do grep -qsw -- "$package" $folder/installed || missing+=("$package"); done
  if is_conda_active; then python=$CONDA_PREFIX/bin/python3; fi
  # The tests need this Python even without packages from PyPI, because another one in the PATH lacks the system's.
  [ -x $folder/bin/python3 ] || "$python" -m venv --system-site-packages --without-pip $folder
  [ ${#missing[@]} -gt 0 ] || return 0
  is_conda_active || install_packages venv
  echo "setup: installing ${missing[*]} into $folder"
  "$python" -m venv --system-site-packages $folder &&
    cp tests/constraints.txt $folder &&
    $folder/bin/pip install --quiet --disable-pip-version-check --no-compile -c tests/constraints.txt "${missing[@]}" &&
    echo "${missing[*]}" >>$folder/installed ||
    echo "setup: could not install them; the tests that need them will be SKIPPED"
}

# needs KIND ARGUMENT...: sets `needed` to the labels KIND:... (tests/test_functions.cmake) of the tests that ctest's arguments select.
needs() { mapfile -t needed < <(ctest --print-labels "${@:2}" | sed -n "s/^ *$1://p"); }

# prepare_tests ARGUMENT...: installs and builds what the tests need that ctest's arguments select.
prepare_tests() {
  local needed
  set_up_dependencies
  configure_build
  needs apt "$@"
  is_conda_active || install_packages "${needed[@]}"
  needs pip "$@"
  install_references "${needed[@]}"
  [[ ${needed[*]} != *nanobind* ]] || configure_build >/dev/null
  [[ ${needed[*]} != *pyarrow* ]] || add_arrow
  needs build "$@"
  [ ${#needed[@]} -eq 0 ] || run_cmake --build --preset default --target "${needed[@]}"
}

# Puts temporary files into memory if there are 4 GB. Tests write thousands of checkpoints, and each waits for fsync.
use_memory_for_tmp() {
  if grep -q ' /dev/shm .*noexec' /proc/mounts; then return; fi  # Some tests run scripts that they write.
  if [ "$(df --output=avail -k /dev/shm 2>/dev/null | tail -n 1)" -gt 4000000 ] 2>/dev/null; then export TMPDIR=${TMPDIR:-/dev/shm}; fi
}

# run_tests COMMAND...: runs a ctest command, and lists the slowest tests and the skips. If CI is set, a skip that
# an installation could avoid is an error.
run_tests() {
  local status=0 log=build/Testing/Temporary/LastTest.log
  use_memory_for_tmp
  # Scripts use the first Python that has their packages. More slots than cores, because many tests wait (tests/test_functions.cmake).
  PATH=$PWD/build/references/bin:$PATH CTEST_PARALLEL_LEVEL=${CTEST_PARALLEL_LEVEL:-$((2 * $(nproc) + 1))} "$@" || status=$?
  echo "slowest tests:"
  awk '/^[0-9]+\/[0-9]+ Test: / { name = $3 } /^Test time = / { printf "%6.0f s  %s\n", $4, name }' $log | sort -rn | sed -n 1,10p
  tools/dev/lib/count-skips ${CI:+--strict} $log || status=1
  return $status
}

if [ "${BASH_SOURCE[0]}" = "$0" ]; then
  set -euo pipefail
  install_packages "$@"
fi
