#!/usr/bin/env bash
# tools/dev/bundle, and so tools/release, configures for all GPUs without changing build/.
set -euo pipefail
root=$(cd "$(dirname "$0")/../.." && pwd)
scratch=$(mktemp -d)
trap 'rm -rf "$scratch"' EXIT
cd "$scratch"
mkdir -p tools/dev/lib
cp "$root/tools/dev/bundle" tools/dev
cp "$root/CMakePresets.json" .
echo 'install_packages() { :; }' >tools/dev/lib/setup.sh
printf 'cmake_minimum_required(VERSION 4.4)\nproject(agon VERSION 1 LANGUAGES NONE)\n' >CMakeLists.txt

cmake --preset default -DAGON_CUDA_ARCHITECTURES=75 -DAGON_CPU_LEVELS=baseline >/dev/null 2>&1
cp build/CMakeCache.txt before
env -u AGON_CUDA_ARCHITECTURES tools/dev/bundle dist >/dev/null 2>&1 || true  # It ends when it finds no programs to pack.
cmp before build/CMakeCache.txt
grep -q '^AGON_CUDA_ARCHITECTURES:.*=all$' build-bundle/CMakeCache.txt
