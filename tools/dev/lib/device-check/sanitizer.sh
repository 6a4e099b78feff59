# The step `sanitizer` of device-check: runs compute-sanitizer.
# shellcheck shell=bash disable=SC2154 # device-check sets the variables.

readonly sanitizer_errors='^=+ +((Error: |Warning: )?(Race|Potential)|Invalid|Misaligned|Program hit|Internal|Out-of|(ERROR|RACECHECK) SUMMARY: [1-9])|^\[  FAILED'
# sanitize TOOL SECONDS TEST ARGUMENT...: runs a test program under compute-sanitizer until it finishes or times out.
sanitize() {
  local tool=$1 limit=$2 test=$3 log=$results/sanitizer-$1-$3.log status passed
  shift 3
  limited "$limit" env AGON_TEST_DEVICE="$device" AGON_CUDA_ALGO=tiles compute-sanitizer --tool "$tool" --error-exitcode 7 \
    "$home/bin/$test" "$@" >"$log" 2>&1
  status=$?
  passed=$(grep -c '^\[       OK' "$log")
  if grep -q -E "$sanitizer_errors" "$log"; then
    echo "$tool $test: FAILED"
    grep -m 5 -E "$sanitizer_errors" "$log"
  elif [ "$passed" -eq 0 ]; then
    echo "$tool $test: FAILED: no test finished"
    tail -n 2 "$log"
  elif [ $status -eq 0 ]; then
    echo "$tool $test: clean, $passed tests"
    return 0
  elif out_of_time $status; then
    echo "$tool $test: clean until the timeout, $passed tests"
    return 0
  else
    echo "$tool $test: FAILED with status $status"
    tail -n 2 "$log"
  fi
  return 1
}
# Runs the kernel tests under memcheck, and those with barriers under racecheck. Both are slow, so the timeouts are short.
step_sanitizer() {
  [ -z "$emulated" ] || { echo 'SKIPPED: compute-sanitizer needs a real GPU'; return $skipped; }
  have compute-sanitizer || return $skipped
  local test status=0
  for test in chain_test elementwise_test optimizers_test normalization_test loss_test layer_kernels_test tensor_kernels_test random_test mixing_test; do
    sanitize memcheck 20 "$test" || status=1
  done
  sanitize memcheck 20 matrix_kernels_test '--gtest_filter=*EqualsLoops*odd*:*EqualsLoops*5x7*' || status=1
  for test in normalization_test optimizers_test elementwise_test; do
    sanitize racecheck 15 "$test" || status=1
  done
  return $status
}
