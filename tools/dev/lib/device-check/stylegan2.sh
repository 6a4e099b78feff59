# The step `stylegan2` of device-check: times the example StyleGAN2, a program that is written as users write theirs.
# shellcheck shell=bash disable=SC2154 # device-check sets the variables.

# time_stylegan2 PRECISION: prints the time of an iteration as JSON, with its forecast for each GPU of agon-bench.
# It leaves out the first 48 iterations, in which
# the kernels are tuned and the graphs are captured, and covers two periods of the lazy penalties.
time_stylegan2() {
  local run=$scratch/stylegan2-$1 first=48 last=80 side=256 small=()
  [ -z "$emulated" ] || first=1 last=2 side=8 small=(algorithm.channel_max=4 algorithm.latent_dim=4 algorithm.mapping_layers=1)
  local data gpu forecasts=''
  data=$(strokes $side)
  for gpu in T4 A100 H100; do
    forecasts+=$("$home/bin/agon-bench" forecast stylegan2 --plugin "$home/lib/libstylegan2_plugin.so" --gpu $gpu \
      --set "data.path=$data" --set "run.precision=$1" "${small[@]/#/--set=}" |
      awk -v gpu=$gpu '$1 == "total" { printf ",\"%s\":%g", gpu, $NF / 1000 }')
  done
  limited 150 "$home/bin/stylegan2" train --data "$data" --device "$device" --iterations $last --quiet --out "$run" \
    --set "run.precision=$1" run.log_every=$((last - first > 16 ? 16 : 1)) run.sample_every=0 "${small[@]}" || return
  sed -n 's/^{"iteration":\([0-9]*\),.*"seconds_training":\([^,}]*\).*/\1 \2/p' "$run/metrics.jsonl" |
    awk -v first=$first -v last=$last -v name="stylegan2 $1" -v forecasts="${forecasts#,}" '{ seconds[$1] = $2 }
      END { printf "{\"name\":\"%s\",\"seconds\":%g,\"forecast\":{%s}}\n", name, (seconds[last] - seconds[first]) / (last - first), forecasts }'
  rm -rf "$run"
}
step_stylegan2() {
  [ -x "$home/bin/stylegan2" ] || { echo 'SKIPPED: the example stylegan2 is not built'; return $skipped; }
  local status=0 precision
  for precision in tf32 fp16 bf16 fp32; do
    if time_stylegan2 $precision >"$scratch/timed" 2>&1; then
      tail -n 1 "$scratch/timed" | tee -a "$results/stylegan2.jsonl"
    elif grep -q 'out of memory\|the run needs' "$scratch/timed"; then
      echo "stylegan2 $precision: SKIPPED: too large for this GPU"
    else
      echo "stylegan2 $precision: FAILED: $(tail -n 1 "$scratch/timed" | cut -c 1-300)"
      status=1
    fi
  done
  return $status
}
