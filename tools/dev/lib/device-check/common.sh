# Helpers that several steps of device-check use.
# shellcheck shell=bash disable=SC2154 # device-check sets the variables.

# limited SECONDS COMMAND...: runs COMMAND with a timeout, capped by the deadline. Returns 124 or 137 on timeout.
limited() {
  local limit=$1 left=$((deadline - SECONDS)) line status
  shift
  line=${*//"$results"/RESULTS}
  line=${line//"$home/"/}
  if [ "$left" -le 0 ]; then
    echo "out of time, skipped: $line"
    return 124
  fi
  echo "$line" >>"$results/commands/$step"
  timeout --kill-after=5 "$((limit < left ? limit : left))" "$@" &
  local child=$!
  # shellcheck disable=SC2064 # Expand $child now.
  trap "kill $child 2>/dev/null; exit 143" TERM
  wait $child
  status=$?
  trap - TERM
  return $status
}
out_of_time() { [ "$1" -eq 124 ] || [ "$1" -eq 137 ]; }
have() {
  command -v "$1" >/dev/null && return
  echo "SKIPPED: $1 is not installed"
  return 1
}
# Prints the path of MNIST, or "strokes" if it is not found.
mnist() {
  local base name
  for base in ${AGON_DATA:+"$AGON_DATA"} "$here" "$here/.." "$here/../.."; do
    for name in mnist data/mnist shared/data/mnist; do
      [ -e "$base/$name" ] && { echo "$base/$name"; return; }
    done
  done
  echo strokes
}

# strokes SIDE: writes 1,000 synthetic color images, and prints their path.
strokes() {
  "$home/bin/agon" data synth strokes "$scratch/strokes.safetensors" --count 1000 >/dev/null 2>&1
  "$home/bin/agon" data convert "$scratch/strokes.safetensors" "$scratch/strokes-$1.safetensors" --size "$1" --channels 3 >/dev/null 2>&1
  echo "$scratch/strokes-$1.safetensors"
}

# Prints the number of GPUs. The emulation has one for each process.
gpus() { if [ -n "$emulated" ]; then echo 2; else "$home/bin/agon" info | grep -c '^  cuda:'; fi; }

readonly python=${PYTHON:-python3}
has_pytorch() {
  limited 60 "$python" -c 'import torch, sys; sys.exit(not torch.cuda.is_available())' 2>/dev/null && return
  echo "PyTorch: SKIPPED: $python has no torch that sees a GPU (select another with PYTHON=)"
  return 1
}

# measure FILE NAME SECONDS COMMAND...: appends the JSON on COMMAND's last line to FILE as row NAME, unless that row exists.
measure() {
  local file=$1 name=$2 limit=$3 log=$scratch/measured status
  shift 3
  grep -qsF "\"name\":\"$name\"" "$results/$file" && return
  limited "$limit" "$@" >"$log" 2>&1
  status=$?
  grep -v '^{' "$log" >>"$results/commands.log"
  if [ $status -eq 0 ] && [[ $(tail -n 1 "$log") == '{'* ]]; then
    echo "$name: $(grep -v -m 1 '^agon-bench: ' "$log" | cut -c 1-200)"
    tail -n 1 "$log" | sed "s/^{/{\"name\":\"$name\",/" >>"$results/$file"
    write_table
    save
  elif grep -q 'out of memory on cuda' "$log"; then
    echo "$name: SKIPPED: too large for this GPU"
  else
    echo "$name: $(out_of_time $status && echo timed out || echo failed): $(tail -n 1 "$log" | cut -c 1-300)"
    return 1
  fi
}

# whole_run NAME SECONDS SETTING...: trains $preset on $data, and keeps its metrics and last sample grid.
whole_run() {
  local name=$1 limit=$2 run=$scratch/$1 key sets=()
  shift 2
  for key in "$@"; do sets+=(--set "$key"); done
  measure runs.jsonl "$name" "$limit" "$home/bin/agon" train "${sets[@]}" --device "$device" --data "$data" --seed 1 --json --quiet \
    --out "$run" "$preset" || return 1
  [ -d "$run" ] || return 0  # The result came from an earlier archive.
  mkdir -p "$results/$name"
  cp "$run"/metrics.jsonl "$results/$name"
  find "$run/samples" -name '*.png' 2>/dev/null | sort | tail -n 1 | xargs -r cp -t "$results/$name"
}
