#!/usr/bin/env bash
# The include check must catch each kind of violation and let a clean tree pass.
set -euo pipefail
check=$(cd "$(dirname "$(readlink -f "$0")")/../.." && pwd)/tools/dev/check-includes
tree=$(mktemp -d)
trap 'rm -rf "$tree"' EXIT
failures=0

# expect pass|fail FILE 'INCLUDE LINE' [TEXT]: a tree whose only file holds the line; a failure must name the file and TEXT.
expect() {
  local outcome=pass said
  rm -rf "${tree:?}"/*
  mkdir -p "$tree/$(dirname "$2")" "$tree/tools/dev/cmake"
  cp "$(dirname "$check")/cmake/parts.cmake" "$tree/tools/dev/cmake"
  printf '#pragma once\n%s\n' "$3" >"$tree/$2"
  said=$("$check" "$tree" 2>&1) || outcome=fail
  if [ "$outcome" != "$1" ] || { [ "$1" = fail ] && [[ $said != *"$2:2:"*"$4"* ]]; }; then
    echo "expected $1 for $3 in $2, got $outcome: $said"
    failures=$((failures + 1))
  fi
}

expect pass engine/nn/graph/batched_model.h '#include "kernels/device.h"'
expect pass tools/cli/main.cpp '#include "algorithms/core/algorithm.h"'
expect pass kernels/cpu/gemm/gemm.cpp '#include <dnnl.hpp>'
expect pass kernels/cuda/gemm.cu '#include <cublas_v2.h>'
expect pass engine/comm/mpi/types.cpp '#include <mpi.h>'
expect pass engine/comm/grpc/coordinator.cpp '#include "engine/comm/grpc/coordinator.h"'
expect pass tools/bench/gemm.cpp '#include "kernels/cpu/baseline.h"'
expect pass algorithms/settings/auto/recipes.cpp '#include "algorithms/settings/auto/auto_rules.h"'
expect fail algorithms/train/trainer.cpp '#include "algorithms/settings/auto/auto_rules.h"' 'the core must not include AGON_AUTO'
expect pass tools/sites/serve.cpp '#include "tools/reports/status/status.h"'
expect fail tools/reports/record.cpp '#include "tools/sites/serve.h"' 'AGON_REPORTS must not include AGON_SITES'
expect pass tools/app/train/train.cpp '#include "datasets/convert/convert.h"'
expect pass datasets/convert/formats/folder.cpp '#include "datasets/convert/list/index.h"'
expect fail tools/app/train/train.cpp '#include "datasets/convert/list/index.h"' 'private to datasets/convert'
expect fail datasets/sites.cpp '#include "datasets/convert/reader.h"' 'private to datasets/convert'
expect fail datasets/convert/list/index.cpp '#include "datasets/convert/decode/window.h"' 'list/ must not include decode/'
expect fail datasets/convert/list/listing.cpp '#include "datasets/convert/list/label_tables.h"' 'the core must not include AGON_IMPORT'
expect fail kernels/ops.h '#include "engine/nn/graph/batched_model.h"' 'kernels must not include engine'
expect fail engine/nn/graph/batched_model.cpp '  #  include "datasets/dataset.h"' 'engine must not include datasets'
expect fail datasets/split.h '#include <algorithms/core/algorithm.h>' 'datasets must not include algorithms'
expect fail algorithms/md_gan.cpp '#include "tools/cli/cli.h"' 'algorithms must not include tools'
expect fail algorithms/md_gan.cpp '#include "engine/autograd/tape.h"' 'only the installed headers'
expect fail algorithms/coevolution/fitness.cpp '#include "engine/autograd/tape.h"' 'only the installed headers'
expect fail algorithms/train/trainer.cpp '#include "algorithms/gan/gan.h"' 'the trainer knows only Program'
expect fail engine/nn/graph/batched_model.cpp '#include <oneapi/dnnl/dnnl.hpp>' 'private to kernels/cpu'
expect fail kernels/cpu/device.cpp '#include <cuda_runtime.h>' 'private to kernels/cuda'
expect fail engine/comm/open.cpp '#include <nccl.h>' 'private to engine/comm/nccl'
expect fail engine/distributed/world.cpp '#include <grpcpp/server.h>' 'private to engine/comm/grpc'
expect fail engine/comm/open.cpp '#include "engine/comm/grpc/coordinator.h"' 'private to engine/comm/grpc'
expect fail engine/distributed/world.cpp '#include "kernels/cpu/stream.h"' 'private to kernels'
expect fail tools/cli/info.cpp '#include "kernels/cpu/stream.h"' 'private to kernels'
expect fail tools/app/train/train.cpp '#include <CLI/CLI.hpp>' 'private to tools/cli'
expect fail tools/python/module.cpp '#include "tools/cli/command_line.h"' 'private to tools/cli'
expect fail engine/distributed/world.cpp '#include "../kernels/device.h"' 'relative to the root'

rm -rf "${tree:?}"/*
mkdir -p "$tree"/algorithms/{core,train}
echo '#include "algorithms/core/program.h"' >"$tree/algorithms/train/trainer.h"
"$check" "$tree" >/dev/null || { echo "an include between sub-folders must pass"; failures=$((failures + 1)); }
echo '#include "algorithms/train/trainer.h"' >"$tree/algorithms/core/options.cpp"
[[ $("$check" "$tree") == *"core/options.cpp:1:"*"part of the cycle"* ]] || { echo "a cycle must fail"; failures=$((failures + 1)); }

rm "$tree/algorithms/core/options.cpp"
mkdir -p "$tree/tools/dev/cmake"
echo algorithms/train/trainer.h >"$tree/tools/dev/cmake/public_headers.cmake"
[[ $("$check" "$tree") == *"trainer.h:1:"*"a public header needs it"* ]] ||
  { echo "a public header that includes a private one must fail"; failures=$((failures + 1)); }

rm -rf "${tree:?}"/*
mkdir -p "$tree"/{algorithms,tests/tools}
touch "$tree"/{CMakeLists.txt,algorithms/{old,new}.cpp,tests/tools/{old,new}_test.py}
echo 'set(SOURCES algorithms/old.cpp)' >"$tree/algorithms/sources.cmake"
echo 'add_script_test(tools/old_test.py)' >"$tree/tests/CMakeLists.txt"
[[ $("$check" "$tree") == "algorithms/new.cpp: no CMake"*"tests/tools/new_test.py: no CMake"*"2 violations" ]] ||
  { echo "files that are not listed must fail"; failures=$((failures + 1)); }

rm -rf "${tree:?}"/*
if "$check" "$tree" >/dev/null 2>&1; then echo "a folder without sources must not pass"; failures=$((failures + 1)); fi
[ "$failures" -eq 0 ] && echo "all violations caught"
