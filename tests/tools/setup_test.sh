#!/usr/bin/env bash
# Breaks the build of a tiny project that uses tools/dev/lib/setup.sh, and follows the advice. Then checks how it runs apt-get.
set -euo pipefail
sources=$(cd "$(dirname "$0")/../.." && pwd)
scratch=$(mktemp -d)
trap 'rm -rf "$scratch"' EXIT
mkdir "$scratch/my project"
cd "$scratch/my project"
compiler=$(command -v "${CXX:-g++}")
unset AGON_CONDA CONDA_PREFIX CXX CMAKE_CXX_COMPILER_LAUNCHER
export XDG_CACHE_HOME=$scratch/cache PATH=$scratch/bin:$PATH CMAKE_BUILD_PARALLEL_LEVEL=2

mkdir ../bin
cp "$sources"/{CMakePresets.json,environment.yml} .
cat >train <<END
#!/usr/bin/env bash
set -euo pipefail
source '$sources/tools/dev/lib/setup.sh'
install_packages() { :; }
export AGON_CONDA=\${AGON_CONDA-0}
set_up_dependencies
build_preset default
echo "trained on \$2"
END
# The system's compiler has a fault, which that of the imitated conda environment lacks.
cat >../bin/c++ <<END
#!/bin/sh
case "\$* \$CMAKE_BUILD_PARALLEL_LEVEL" in *large.cpp*2) echo 'c++: fatal error: Killed signal terminated program cc1plus'; exit 1 ;; esac
exec '$compiler' -DFAULT "\$@"
END
cat >../bin/micromamba <<END
#!/bin/sh
prefix=\$5
mkdir -p "\$prefix/bin" "\$prefix/include" "\$prefix/etc/conda/activate.d"
touch "\$prefix/include/dnnl.hpp"
ln -s '$(command -v cmake)' "\$prefix/bin/"
printf '#!/bin/sh\nshift  # past --sysroot\nexec "%s" "\$@"\n' '$compiler' | install /dev/stdin "\$prefix/bin/x86_64-conda-linux-gnu-g++"
echo "export CXX=/host/compiler/of/nvcc" >"\$prefix/etc/conda/activate.d/gxx.sh"
END
printf '#!/bin/sh\nexec "$@"\n' >../bin/sudo
chmod +x train ../bin/*
printf '#ifdef FAULT\nint a = first_fault;\nint b = second_fault;\n#endif\nint main() {}\n' >errors.cpp
echo 'int main() {}' >large.cpp
echo 'ptxas fatal   : Unresolved extern function' >ptxas.txt

expect() { grep -qF -- "$1" output || { cat output; echo "expected the output above to have: $1"; exit 1; }; }

# fails_with LINE ERROR: builds a project with this line of CMake, which must fail with this first error.
fails_with() {
  printf 'cmake_minimum_required(VERSION 4.4)\nproject(tiny CXX)\n%s\n' "$1" >CMakeLists.txt
  if ./train --data 'my images' >/dev/null 2>output; then echo "expected a failure of: $1"; exit 1; fi
  expect "$2"
  expect "$PWD/build/build.log"
  grep -qF -- "$2" build/build.log
}

follow_advice() {
  bash -c "$(tail -n 1 output)" >output 2>&1 || true
  expect 'trained on my images'
}

fails_with 'find_library(LIBRARY no_such_library REQUIRED)' no_such_library
fails_with 'add_executable(tiny large.cpp)' Killed
follow_advice
export CMAKE_BUILD_PARALLEL_LEVEL=1

# A moved checkout builds, and so does one whose build belongs to another user, after the advice.
cd .. && mv 'my project' 'moved project' && cd 'moved project'
./train --data 'my images' >output 2>&1 || true
expect 'trained on my images'
if [ "$(id -u)" -eq 0 ]; then
  chown -R nobody build
  setpriv --bounding-set=-dac_override ./train --data 'my images' >output 2>&1 || true
  expect "cannot write to $PWD/build"
  follow_advice
  [ -O build ]
fi
AGON_CONDA=no ./train --data 'my images' >output 2>&1 || true
expect 'expected 0 or 1 as AGON_CONDA'

fails_with 'add_custom_target(kernels ALL cat ../ptxas.txt COMMAND seq 5 COMMAND false)' 'Unresolved extern'
echo 'CMAKE_CUDA_COMPILER:FILEPATH=/removed/nvcc' >>build/CMakeCache.txt  # to be forgotten
fails_with 'add_executable(tiny errors.cpp)' first_fault
if grep /removed/nvcc build/CMakeCache.txt; then exit 1; fi
if grep second_fault output; then exit 1; fi
[ "$(uname -m)" != x86_64 ] || follow_advice

# agon refuses an old compiler. A build that it has configured moves to conda-forge, as one does with an old CMake.
mkdir ../old-gcc ../old-cmake
install /dev/stdin ../old-gcc/c++ <<END
#!/bin/sh
[ "\$1" != -dumpversion ] || { echo 14.2.0; exit; }
exec '$compiler' -w -U__GNUC__ -D__GNUC__=14 "\$@"
END
printf '#!/bin/sh\n[ "$1" != --version ] || { echo cmake version 3.31.6; exit; }\nexec "%s" "$@"\n' "$(command -v cmake)" |
  install /dev/stdin ../old-cmake/cmake
if "$compiler" --version | grep -q 'Free Software'; then
  if CXX=$scratch/old-gcc/c++ cmake -G Ninja -S "$sources" -B ../refused >output 2>&1; then exit 1; fi
  expect 'expected GCC 16 or newer'
fi
for old in old-gcc old-cmake; do
  rm -rf build
  PATH=$scratch/$old:$PATH cmake --preset default >output
  AGON_CONDA='' PATH=$scratch/$old:$PATH ./train --data 'my images' >output 2>&1 || true
  expect 'found no GCC 16 and CMake 4.4'
  [ "$(uname -m)" != x86_64 ] || { expect 'trained on my images'; grep -q '^CMAKE_CXX_COMPILER:.*-conda-' build/CMakeCache.txt; }
done

# After an upgrade of the compiler, a build forgets the old one.
rm -rf build
CXX=$scratch/old-gcc/c++ cmake --preset default >output
CXX=$compiler ./train --data 'my images' >output 2>&1 || true
expect 'trained on my images'
if grep old-gcc build/CMakeCache.txt; then exit 1; fi

"$sources/tools/quickstart" --minute 5 >output 2>&1 && exit 1
expect 'expected a flag of agon train, got --minute'

# apt-get must get the proxies through a sudo that clears the environment, but no command may have them as arguments.
mkdir user
printf '#!/bin/sh\necho 1000\n' >user/id
printf '#!/bin/sh\necho "sudo $*" >>arguments\nexec env -i PATH="$PATH" "$@"\n' >user/sudo
printf '#!/bin/sh\necho "apt-get $*" >>arguments\nenv >output\nexit 7\n' >user/apt-get
chmod +x user/*
proxy='http://ada:pass word$(x)\"@proxy.example.org:3128' status=0
http_proxy=$proxy/1 https_proxy=$proxy/2 no_proxy=localhost PATH=$PWD/user:$PATH \
  bash -c 'source "$1/tools/dev/lib/setup.sh" && apt_get install -y zlib1g-dev' bash "$sources" || status=$?
[ $status -eq 7 ] || { echo "expected the exit code of apt-get, got $status"; exit 1; }
for variable in "http_proxy=$proxy/1" "https_proxy=$proxy/2" no_proxy=localhost DEBIAN_FRONTEND=noninteractive; do expect "$variable"; done
grep -q '^sudo ' arguments
grep -q '^apt-get .* install -y zlib1g-dev$' arguments
if grep 'pass word' arguments; then echo "expected no password among the arguments above"; exit 1; fi
