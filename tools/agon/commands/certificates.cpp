// agon certificates: a small authority, a server's certificate and one for each site, made by the openssl program.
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

/// Runs openssl; what it writes only the user can read.
void openssl(std::vector<std::string> words) {
  words.insert(words.begin(), "openssl");
  std::vector<char*> pointers;
  for (std::string& word : words) pointers.push_back(word.data());
  pointers.push_back(nullptr);
  const pid_t child = fork();
  if (child == 0) {
    umask(077);
    const int nowhere = open("/dev/null", O_WRONLY);
    dup2(nowhere, STDOUT_FILENO), dup2(nowhere, STDERR_FILENO);
    execvp(pointers[0], pointers.data());
    _exit(errno == ENOENT ? 127 : 126);
  }
  int status = -1;
  while (child > 0 && waitpid(child, &status, 0) < 0 && errno == EINTR) continue;
  if (child > 0 && WIFEXITED(status) && WEXITSTATUS(status) == 127)
    fail(ErrorCode::kUsage, "there is no program openssl on this machine, which makes certificates; install it");
  if (child < 0 || status != 0) fail(ErrorCode::kRun, "the openssl program could not make a certificate");
}

void make_certificates(const std::string& folder, int sites) {
  if (sites < 1 || sites > kMaxCertificates)
    fail(ErrorCode::kUsage, "--sites is {}, expected the number of sites, 1 to {}", sites, kMaxCertificates);
  std::vector<std::string> names = {"ca", "server"};
  for (int site = 1; site <= sites; ++site) names.push_back(fmt::format("site-{}", site));
  for (const std::string& name : names)
    for (const char* kind : {".crt", ".key"})
      if (const std::string file = folder + "/" + name + kind; std::filesystem::exists(file))
        fail(ErrorCode::kUsage, "{} is there already and is not overwritten; give another folder", file);
  FolderDraft draft(folder);
  std::vector<std::string> signed_by_ca;
  for (const std::string& name : names) {
    const std::string certificate = draft.path(name + ".crt"), key = draft.path(name + ".key");
    std::vector<std::string> words = {"req", "-x509", "-nodes", "-days", "365", "-newkey", "ec"};
    words.insert(words.end(), {"-pkeyopt", "ec_paramgen_curve:prime256v1", "-subj", "/O=agon/CN=" + name});
    words.insert(words.end(), {"-keyout", key, "-out", certificate});
    words.insert(words.end(), signed_by_ca.begin(), signed_by_ca.end());
    if (name == "server")  // for which sites look, whatever the machine's name is
      words.insert(words.end(), {"-addext", "subjectAltName=DNS:server"});
    openssl(std::move(words));
    if (signed_by_ca.empty())
      signed_by_ca = {"-CA", certificate, "-CAkey", key, "-addext", "basicConstraints=critical,CA:FALSE"};
  }
  draft.commit();
  fmt::print(
      "{0}/ca.crt goes to the server and to every site, server.crt and server.key to the server, and site-1.crt and "
      "site-1.key to the first site.\nKeep {0}/ca.key to yourself: whoever has it can let others in.\n",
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
      program.add_subcommand("certificates", "Makes certificates for a trial of agon serve and agon join");
  command->add_option("DIR", arguments->folder, "Where they go")->required();
  command->add_option("--sites", arguments->sites, "How many sites take part")->required()->type_name("K");
  command->footer(
      "Example:\n  agon certificates keys --sites 3\nThey hold for a year. Those of another authority work, too: the "
      "server's must be for the DNS name \"server\", and a site's common name is the site's.");
  command->callback([arguments] { make_certificates(arguments->folder, arguments->sites); });
}

}  // namespace agon::cli
