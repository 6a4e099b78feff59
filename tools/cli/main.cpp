// Entry point of `agon`.
#include "tools/cli/command_line.h"

int main(int count, char** values) { return agon::cli::run_process(count, values); }
