// agon certificates: creates a CA and TLS certificates for the server and each site, using the openssl program.
#include <fcntl.h>
#include <sys/stat.h>
#include <sys/wait.h>
#include <unistd.h>

#include <CLI/CLI.hpp>
#include <cerrno>
#include <filesystem>
#include <memory>

#include "engine/io/files.h"
#include "kernels/error.h"
#include "tools/agon/commands/commands.h"

namespace agon::cli {
namespace {

constexpr int kMaxCertificates = 1000;

/// Runs openssl with a umask that makes its output files private.
void openssl(std::vector<std::string> args) {
  args.insert(args.begin(), "openssl");
  std::vector<char*> pointers;
  for (std::string& word : args) pointers.push_back(word.data());
  pointers.push_back(nullptr);
  const pid_t child = fork();
  if (child == 0) {
    umask(077);
    const int null_fd = open("/dev/null", O_WRONLY);
    dup2(null_fd, STDOUT_FILENO);
    dup2(null_fd, STDERR_FILENO);
    execvp(pointers[0], pointers.data());
    _exit(errno == ENOENT ? 127 : 126);
  }
  int status = -1;
  while (child > 0 && waitpid(child, &status, 0) < 0 && errno == EINTR) continue;
  if (child > 0 && WIFEXITED(status) && WEXITSTATUS(status) == 127)
    fail(ErrorCode::kUsage, "agon certificates needs the openssl program, which is not on PATH; install openssl");
  if (child < 0 || status != 0)
    fail(ErrorCode::kRun, "openssl failed to create a certificate; check that openssl version reports 3.0 or later");
}

void make_certificates(const std::string& folder, int sites) {
  if (sites < 1 || sites > kMaxCertificates)
    fail(ErrorCode::kUsage, "--sites is {}, expected 1 to {}", sites, kMaxCertificates);
  std::vector<std::string> names = {"ca", "server"};
  for (int site = 1; site <= sites; ++site) names.push_back(fmt::format("site-{}", site));
  for (const std::string& name : names)
    for (const char* kind : {".crt", ".key"})
      if (const std::string file = folder + "/" + name + kind; std::filesystem::exists(file))
        fail(ErrorCode::kUsage, "{} already exists and will not be overwritten; choose another folder", file);
  AtomicFileGroup draft(folder);
  std::vector<std::string> signed_by_ca;
  for (const std::string& name : names) {
    const std::string certificate = draft.path(name + ".crt"), key = draft.path(name + ".key");
    std::vector<std::string> args = {"req", "-x509", "-nodes", "-days", "365", "-newkey", "ec"};
    args.insert(args.end(), {"-pkeyopt", "ec_paramgen_curve:prime256v1", "-subj", "/O=agon/CN=" + name});
    args.insert(args.end(), {"-keyout", key, "-out", certificate});
    args.insert(args.end(), signed_by_ca.begin(), signed_by_ca.end());
    if (name == "server")  // sites verify this name instead of the host name
      args.insert(args.end(), {"-addext", "subjectAltName=DNS:server"});
    openssl(std::move(args));
    if (signed_by_ca.empty())
      signed_by_ca = {"-CA", certificate, "-CAkey", key, "-addext", "basicConstraints=critical,CA:FALSE"};
  }
  draft.commit();
  fmt::print(
      "Wrote the certificates to {0}. The server needs ca.crt, server.crt and server.key; site K needs ca.crt, "
      "site-K.crt and site-K.key.\n"
      "Keep {0}/ca.key secret: anyone who has it can issue certificates that the server accepts.\n",
      folder);
}

}  // namespace

void add_certificates(CLI::App& program) {
  struct Arguments {
    std::string folder;
    int sites = 0;
  };
  const auto arguments = std::make_shared<Arguments>();
  CLI::App* command =
      program.add_subcommand("certificates", "Create TLS certificates for trying out agon serve and agon join");
  command->add_option("DIR", arguments->folder, "Output folder")->required();
  command->add_option("--sites", arguments->sites, "Number of site certificates")->required()->type_name("K");
  command->footer(
      "The certificates are valid for one year. You can use your own CA instead: the server's certificate\n"
      "must have the DNS name \"server\", and each site's common name (CN) must be its site name.\n\n"
      "Examples:\n  agon certificates keys --sites 3");
  command->callback([arguments] { make_certificates(arguments->folder, arguments->sites); });
}

}  // namespace agon::cli
