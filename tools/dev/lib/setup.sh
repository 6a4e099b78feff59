# Installs the packages that agon needs. Shared by tools/quickstart, tools/test and .ci/run.
# Source it, then call `install_packages GROUP...`; or run it: bash tools/dev/lib/setup.sh GROUP...
# shellcheck shell=bash

# A compiler process needs up to 1 GB, so the available memory limits ninja's default of cores + 2 jobs.
jobs=$(awk -v max="$(($(nproc) + 2))" '/^MemAvailable/ { n = int($2 / 1e6); print(n < 1 ? 1 : n < max ? n : max) }' /proc/meminfo)
export CMAKE_BUILD_PARALLEL_LEVEL=${CMAKE_BUILD_PARALLEL_LEVEL:-$jobs}

# Prints the packages of a group; add new dependencies here. All groups are required except `extra`, whose packages
# are used by checks that are skipped without them, and `data`, for which the quickstart has a substitute.
packages_of() {
  case "$1" in
    build) echo cmake ninja-build g++ libdnnl-dev libeigen3-dev libcli11-dev libtomlplusplus-dev nlohmann-json3-dev \
      libfmt-dev libspdlog-dev libstb-dev zlib1g-dev libjpeg-dev libpng-dev libarchive-dev libxxhash-dev \
      libbenchmark-dev libopenmpi-dev openmpi-bin libgrpc++-dev openssl ;;
    test) echo libgtest-dev python3 ;;
    docs) echo mkdocs mkdocs-material ;;
    bundle) echo patchelf pigz python3 ;;
    ci) echo git ccache clang-format debootstrap libopenblas0-pthread python3-pil ;;
    extra) echo clang libclang-rt-dev libomp-dev shellcheck python3-torch ;;
    data) echo dataset-fashion-mnist ;;
    venv) echo python3-venv ;;  # for what comes from PyPI
    plots) echo python3-matplotlib python3-scipy ;;
    *) echo "setup: unknown package group '$1'; the groups are build, test, docs, bundle, ci, extra, data, venv, plots" >&2; return 2 ;;
  esac
}

package_installed() {
  [[ $(dpkg-query -W -f='${db:Status-Status}' "$1" 2>/dev/null) == installed* ]]  # once for each architecture
}

# Runs apt-get non-interactively as root, waiting for the lock if another instance holds it.
apt_get() {
  local as_root=()
  [ "$(id -u)" -eq 0 ] || as_root=(sudo)
  "${as_root[@]}" env DEBIAN_FRONTEND=noninteractive ${http_proxy:+"http_proxy=$http_proxy"} \
    ${https_proxy:+"https_proxy=$https_proxy"} ${no_proxy:+"no_proxy=$no_proxy"} apt-get -q -o DPkg::Lock::Timeout=300 "$@" </dev/null
}

# Installs the missing packages of the given groups. Uses neither apt nor the network if none is missing.
install_packages() {
  local group package packages missing=() optional=()
  for group in "$@"; do
    packages=$(packages_of "$group") || return 2
    for package in $packages; do
      package_installed "$package" && continue
      case "$group" in
        extra | data) optional+=("$package") ;;
        *) missing+=("$package") ;;
      esac
    done
  done
  [ ${#missing[@]} -eq 0 ] && [ ${#optional[@]} -eq 0 ] && return 0

  local why=
  [ "$(id -u)" -eq 0 ] || { command -v sudo && sudo true; } >/dev/null || why="without root and sudo nothing can be installed"
  command -v apt-get >/dev/null || why="no apt-get here (agon's scripts set up Debian and Ubuntu)"
  if [ -n "$why" ]; then
    echo "setup: $why; assuming that you have the equivalents of: ${missing[*]} ${optional[*]}" >&2
    return 0
  fi
  local log
  log=$(mktemp)
  echo "setup: installing ${missing[*]} ${optional[*]}"
  apt_get update >"$log" 2>&1 || tail -n 3 "$log" >&2  # an old package list may still do
  if [ ${#missing[@]} -gt 0 ] && ! apt_get install -y --no-install-recommends "${missing[@]}" >"$log" 2>&1; then
    tail -n 8 "$log" >&2
    echo "setup: could not install ${missing[*]}; check the network and the package sources (agon needs Debian 12," \
      "Ubuntu 24.04 or newer), or install them by hand" >&2
    rm -f "$log"
    return 1
  fi
  for package in "${optional[@]}"; do
    apt_get install -y --no-install-recommends "$package" >"$log" 2>&1 ||
      echo "setup: could not install $package; continuing without it"
  done
  rm -f "$log"
}

# Creates a virtual environment in the given folder with the reference implementations that tests compare against and
# Debian lacks. NumPy keeps the major version that the system's PyTorch and SciPy were built for.
install_references() {
  [ -e "$1/installed" ] && return
  echo "setup: installing onnx, onnxruntime and tensorboard into $1"
  local major
  major=$(/usr/bin/python3 -c 'import numpy; print(numpy.__version__.split(".")[0])') &&
    /usr/bin/python3 -m venv --system-site-packages "$1" &&
    "$1/bin/pip" install --quiet --disable-pip-version-check --retries 1 "numpy==$major.*" onnx onnxruntime tensorboard &&
    touch "$1/installed" ||
    echo "setup: could not install them; the tests that need them will be SKIPPED"
}

if [ "${BASH_SOURCE[0]}" = "$0" ]; then
  set -euo pipefail
  install_packages "$@"
fi
