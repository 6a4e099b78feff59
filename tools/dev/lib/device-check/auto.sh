# The step `auto` of device-check: compares the preset `auto` with the CPU and with PyTorch.
# shellcheck shell=bash disable=SC2154 # device-check sets the variables.

step_auto() {
  local status=0 name side heads run mode modes='' counting=() log=$results/auto-test.log
  AGON_REQUIRE_CUDA=1 AGON_TEST_DEVICE=$device limited 300 "$home/bin/auto_on_gpu_test" >"$log" 2>&1 || status=1
  grep '^auto on' "$log"
  [ $status -eq 0 ] || { echo 'FAILED: the gradients differ from those of the CPU, or the test did not finish:'; tail -n 20 "$log"; }
  ! has_pytorch || modes='eager grouped'
  [ -z "$emulated" ] || counting=(CUDA_EMULATION_COMPUTES=0 AGON_SELF_CHECK=0 "AGON_CACHE=$scratch/cache")
  for name in {64,256}' px'{,' heads'}; do
    # The networks and the batch of a budget of some minutes.
    side=${name%% *} run=$scratch/auto-${name// /-} heads=(discriminator.backbone=none)
    [[ $name != *heads ]] || heads=(discriminator.backbone=timm/mobilenetv3_small_100.lamb_in1k discriminator.backbone_start=0)
    limited 120 env "${counting[@]}" "$home/bin/agon" train --data "$(strokes "$side")" --device "$device" --iterations 1 --quiet --out "$run" \
      --set run.tflop=1000 "${heads[@]}" teacher.steps=0 run.evaluate_every=0 >"$log.$side" 2>&1 ||
      { echo "auto $name: FAILED: $(tail -n 1 "$log.$side")"; status=1; continue; }
    measure iterations.jsonl "auto $name" 120 env "${counting[@]}" "$home/bin/agon-bench" iteration "$run/config.toml" --json --parts \
      --device "$device" ${emulated:+--iterations 3} || status=1
    for mode in $modes; do
      measure pytorch.jsonl "auto $name $mode" 90 "$python" "$share/torch_baseline.py" "$run" --mode "$mode" --precision amp \
        --channels-last --warmup 10 --seconds 2 || status=1
    done
  done
  echo 'The autotuner chose (the times are in cache/ in the archive):'
  cat "$AGON_CACHE"/autotune* 2>/dev/null | awk -F '\t' '{ print ($1 ~ /conv/ ? "convolutions:" : "GEMMs:"), $2 }' | sort | uniq -c
  grep -hs 'the autotuner \(skips\|drops\)' "$log"* "$results/commands.log" | head -n 10 | cut -c 1-400 | grep . && status=1
  return $status
}
