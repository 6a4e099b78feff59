#!/usr/bin/env bash
# Checks a build of the preset core against the default build. Usage: core_test.sh BUILD_CORE BUILD
set -euo pipefail
core=$(realpath "$1")/bin/agon full=$(realpath "$2")/bin/agon
scratch=$(mktemp -d)
trap 'rm -rf "$scratch"' EXIT

if readelf -d "$core" "$1"/lib/*.so | grep -E 'NEEDED.*(grpc|ssl|crypto|prometheus|gdcm|nifti|tiff|hdf5)'; then exit 1; fi
cd "$scratch"

"$full" data synth strokes strokes.safetensors --count 300
"$full" train md-gan-strokes-mlp --iterations 1 --set run.evaluate_every=0 --out source --quiet
"$full" sample source --count 300 --layout classes --out images/
"$full" sample source --count 300 --out arrays.npz
rm -f images/dataset.json
for program in core full; do
  "${!program}" data convert images $program.safetensors
  "${!program}" train md-gan-strokes-mlp --data $program.safetensors --iterations 20 --set run.evaluate_every=0 --out $program --quiet --json |
    grep -o '"weights_hash":"[^"]*"' >$program.hash
done
cmp core.hash full.hash
timeout 120 "$core" launch --ranks 3 -- train md-gan-ring-mlp --iterations 20 --out ranks --quiet 2>launch.log || { cat launch.log; exit 1; }
grep AGON_SITES launch.log
if grep libgrpc launch.log; then exit 1; fi
"$core" sample core --count 10 --out grid.png
"$core" eval ranks --data ring

# lacks PART ARGUMENT...: expects exit code 2, and an error that names the part's option.
lacks() {
  local said code=0
  said=$(timeout 60 "$core" "${@:2}" 2>&1) || code=$?
  if [ $code != 2 ] || [[ $said != *"AGON_$1"* ]]; then echo "agon ${*:2}: expected AGON_$1, got exit code $code: $said"; exit 1; fi
}
lacks AUTO train --data strokes
lacks IMPORT data convert arrays.npz arrays.safetensors
lacks IMPORT data convert images masks.safetensors --masks last-channel
lacks PRETRAINED eval core --data strokes.safetensors --extractor facebook/dinov2-small
lacks REPORTS report core --out report.html
lacks SITES serve --sites 2 --listen 127.0.0.1:7000
lacks SITES join --help
lacks AUDIT audit core
echo "the core trains like the default build, and names the parts that it lacks"
