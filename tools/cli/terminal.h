// The command line as a front end of tools/app: messages and progress on stderr, and a graceful stop on signals.
#pragma once

#include <cstdio>

#include "tools/app/frontend.h"

namespace agon::cli {

using namespace app;

/// Returns the front end of this process.
Frontend& terminal();

/// Returns "agon", or the name under which the binary of run_program() was started.
std::string program_name();
/// Replaces "agon" in `text` with program_name(), both in the prefix of a message ("agon: ") and in suggested commands
/// ("agon train").
std::string with_program_name(std::string text);

/// Formats a result, makes it safe for a terminal with terminal_text(), and prints it to stdout. Throws
/// std::system_error if stdout cannot be written.
template <class... Values>
void print_stdout(fmt::format_string<Values...> message, Values&&... values) {
  fmt::print("{}", terminal_text(fmt::format(message, std::forward<Values>(values)...)));
}

/// Formats a message like print_stdout(), and prints it to stderr. Ignores write errors, so that a closed terminal or a
/// full disk does not stop a run.
template <class... Values>
void print_stderr(fmt::format_string<Values...> message, Values&&... values) {
  terminal().write(terminal_text(fmt::format(message, std::forward<Values>(values)...)));
}

/// Turns off the progress messages of reading data, for --quiet.
void hide_read_progress();

/// Makes SIGINT, SIGTERM, SIGHUP and SIGUSR1 stop training after the current iteration, with a checkpoint. A second
/// signal exits immediately.
///
/// If the iteration does not finish within a few seconds, the process abandons it, calls `print_result` to report the
/// last checkpoint's result, prints the `advice` on how to go on, and exits. `print_result` returns false if there is
/// no checkpoint; the exit code is then 4 instead of stopped_exit_code().
void install_stop_handlers(const std::function<std::string()>& advice, const std::function<bool()>& print_result);

/// Returns the exit code of a run that a signal has stopped: 128 + its number.
int stopped_exit_code();

/// Restores the default signal handlers, until the next call of install_stop_handlers().
void reset_stop_handlers();

}  // namespace agon::cli
