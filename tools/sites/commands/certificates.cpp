// agon certificates: creates a CA and TLS certificates for the server and each site, and revokes them, using the
// openssl program.
#include <arpa/inet.h>
#include <fcntl.h>
#include <sys/stat.h>
#include <sys/wait.h>
#include <unistd.h>

#include <CLI/CLI.hpp>
#include <cerrno>
#include <ctime>
#include <filesystem>
#include <map>
#include <memory>
#include <sstream>

#include "engine/io/folder.h"
#include "engine/io/output_check.h"
#include "engine/text.h"
#include "kernels/error.h"
#include "tools/cli/commands.h"
#include "tools/cli/terminal.h"

namespace agon::cli {
namespace {

constexpr int kMaxCertificates = 1000;
constexpr const char* kValidDays = "365";
constexpr std::time_t kClockSkew = 24 * 60 * 60;  // seconds by which a site's clock may be behind

/// Formats a time as `openssl ca` takes it: YYMMDDHHMMSSZ.
std::string openssl_time(const std::tm& time) {
  char text[16];
  std::strftime(text, sizeof(text), "%Y%m%d%H%M%SZ", &time);
  return text + 2;  // without the century
}

/// Returns the time from which a new certificate or CRL is valid.
std::string start_of_validity() {
  const std::time_t start = std::time(nullptr) - kClockSkew;
  return openssl_time(*std::gmtime(&start));
}

/// Runs openssl with `args`, and returns its stdout and stderr. The files that it creates are private to the user. If
/// openssl fails, throws an Error with `code`, whose message begins with `failure`.
std::string openssl(std::vector<std::string> args, const std::string& failure, ErrorCode code = ErrorCode::kRun) {
  args.insert(args.begin(), "openssl");
  std::vector<char*> argv;
  for (std::string& word : args) argv.push_back(word.data());
  argv.push_back(nullptr);
  int pipe_fds[2] = {-1, -1};
  const pid_t child = pipe2(pipe_fds, O_CLOEXEC) == 0 ? fork() : -1;
  if (child == 0) {
    umask(077);
    dup2(pipe_fds[1], STDOUT_FILENO);
    dup2(pipe_fds[1], STDERR_FILENO);
    execvp(argv[0], argv.data());
    _exit(errno == ENOENT ? 127 : 126);  // as a shell does: not found, or not executable
  }
  close(pipe_fds[1]);
  std::string output;
  char chunk[4096];
  while (true) {
    const ssize_t count = read(pipe_fds[0], chunk, sizeof(chunk));
    if (count < 0 && errno == EINTR) continue;
    if (count <= 0) break;
    output.append(chunk, static_cast<size_t>(count));
  }
  close(pipe_fds[0]);
  int status = -1;
  while (child > 0 && waitpid(child, &status, 0) < 0 && errno == EINTR) continue;
  if (child > 0 && WIFEXITED(status) && WEXITSTATUS(status) == 127)
    fail(ErrorCode::kUsage, "agon certificates needs the openssl program, which is not on PATH; install openssl");
  if (status != 0) fail(code, "{}; openssl, which must be 3.0 or later, says:\n{}", failure, trimmed(output));
  return output;
}

/// Returns the subject alternative names of the server's certificate.
std::string server_names(const std::vector<std::string>& hosts) {
  if (hosts.empty()) return "DNS:server";  // sites accept this name at any address
  std::string names;
  for (std::string host : hosts) {
    if (host.starts_with('[') && host.ends_with(']')) host = host.substr(1, host.size() - 2);
    in6_addr parsed;
    const bool is_ip =
        inet_pton(AF_INET, host.c_str(), &parsed) == 1 || inet_pton(AF_INET6, host.c_str(), &parsed) == 1;
    const auto is_legal = [](unsigned char c) { return std::isalnum(c) || c == '-' || c == '.' || c == '_'; };
    if (!is_ip && (host.empty() || !std::ranges::all_of(host, is_legal)))
      fail(ErrorCode::kUsage, "--host is \"{}\", expected a host name or an IP address, without a port", host);
    names += fmt::format("{}{}:{}", names.empty() ? "" : ",", is_ip ? "IP" : "DNS", host);
  }
  return names;
}

/// Maps the serial numbers of revoked certificates, in hexadecimal, to the times of their revocation.
using Revocations = std::map<std::string, std::tm>;

/// Reads the certificate revocation list (CRL) at `path`, by parsing the text that `openssl crl` prints.
Revocations read_crl(const std::string& path) {
  Revocations revoked;
  std::istringstream lines(openssl({"crl", "-in", path, "-noout", "-text"}, "cannot read " + path, ErrorCode::kData));
  for (std::string line; std::getline(lines, line);) {
    line = trimmed(line);
    if (!line.starts_with("Serial Number: ")) continue;
    std::string date_line;
    if (!std::getline(lines, date_line)) break;
    const std::string serial = line.substr(line.rfind(' ') + 1);
    strptime(date_line.c_str(), " Revocation Date: %b %d %T %Y", &revoked[serial]);
  }
  return revoked;
}

/// Runs `openssl ca` with `args`, after writing its database (`rows`) and its configuration to the folder `scratch`.
/// `extensions` holds the X.509 extensions of a certificate to issue, one per line.
/// In OpenSSL 3.0, no other subcommand can set a start of validity in the past.
void openssl_ca(const std::string& scratch, const std::string& rows, const std::string& extensions,
                std::vector<std::string> args, const std::string& failure) {
  setenv("AGON_CA_FOLDER", scratch.c_str(), 1);  // a path may contain any character
  write_atomically(scratch + "/index", rows);
  write_atomically(scratch + "/config",
                   "[agon]\ndatabase = $ENV::AGON_CA_FOLDER/index\nnew_certs_dir = $ENV::AGON_CA_FOLDER\n"
                   "rand_serial = yes\npolicy = subject\n[subject]\nO = supplied\nCN = supplied\n"
                   "[extensions]\nsubjectKeyIdentifier = hash\nauthorityKeyIdentifier = keyid\n" +
                       extensions);
  args.insert(args.begin(), {"ca", "-batch", "-config", scratch + "/config", "-name", "agon", "-md", "sha256"});
  openssl(std::move(args), failure);
}

/// Returns a CRL in PEM format, signed by the CA in `folder`. Puts temporary files into `scratch`.
std::string sign_crl(const std::string& folder, const Revocations& revoked, AtomicFileGroup& scratch) {
  std::string rows;  // `openssl ca` ignores a row's expiry date and subject here
  for (const auto& [serial, time] : revoked)
    rows += fmt::format("R\t{0}\t{0}\t{1}\tunknown\t/CN={1}\n", openssl_time(time), serial);
  const std::filesystem::path crl = scratch.path("crl");
  openssl_ca(crl.parent_path(), rows, "",
             {"-gencrl", "-crl_lastupdate", start_of_validity(), "-crldays", kValidDays, "-cert", folder + "/ca.crt",
              "-keyfile", folder + "/ca.key", "-out", crl},
             fmt::format("cannot sign the CRL with {}/ca.key", folder));
  return read_text(crl);
}

/// Revokes the `certificates`, which are paths, by adding them to the revocation list ca.crl in `folder`. Creates the
/// list if needed. It is replaced atomically, so that a running server never reads a partial file.
void update_crl(const std::string& folder, const std::vector<std::string>& certificates) {
  for (const char* name : {"ca.crt", "ca.key"})
    if (!std::filesystem::exists(folder + "/" + name))
      fail(ErrorCode::kUsage, "expected the CA's {} in {}, found none; pass the folder of the CA", name, folder);
  AtomicFileGroup scratch(folder);  // never committed; its lock serializes concurrent revocations
  const std::string path = Folder(folder) / "ca.crl";
  Revocations revoked = std::filesystem::exists(path) ? read_crl(path) : Revocations();
  const std::time_t now = std::time(nullptr);
  for (const std::string& file : certificates) {
    openssl({"verify", "-no_check_time", "-trusted", folder + "/ca.crt", "--", file},
            fmt::format("expected a certificate that {}/ca.crt has issued in {}", folder, file), ErrorCode::kUsage);
    const std::string serial = trimmed(openssl({"x509", "-in", file, "-noout", "-serial"}, "cannot read " + file));
    revoked.try_emplace(serial.substr(serial.rfind('=') + 1), *std::gmtime(&now));
  }
  write_atomically(path, sign_crl(folder, revoked, scratch));
}

/// Throws Error(kUsage) if `folder` has a certificate, key or CRL with one of `names`.
void check_no_overwrite(const std::string& folder, const std::vector<std::string>& names) {
  for (const std::string& name : names)
    for (const char* kind : {".crt", ".key", ".crl"})
      if (const std::string file = folder + "/" + name + kind; std::filesystem::exists(file))
        fail(ErrorCode::kUsage, "{} already exists and will not be overwritten; choose another folder", file);
}

/// Holds the paths of a certificate and of its private key.
struct CertificateFiles {
  std::string certificate;
  std::string key;
};

/// Adds the certificate and the key of `name` to `draft`, and returns where to write them.
CertificateFiles stage_certificate(AtomicFileGroup& draft, const std::string& name) {
  return {draft.path(name + ".crt"), draft.path(name + ".key")};
}

/// Returns the X.509 extensions that say what the certificate `name` is for: "ca", "server" or a site.
std::string key_usage(const std::string& name, const std::string& alternative_names) {
  if (name == "ca") return "keyUsage = critical,keyCertSign,cRLSign";
  if (name == "server") return "extendedKeyUsage = serverAuth\n" + alternative_names;
  return "extendedKeyUsage = clientAuth";
}

/// Writes a new key and the certificate of `name` to `files`, signed by `ca`. The CA's own is self-signed.
void issue_certificate(const std::string& name, const std::string& usage, const CertificateFiles& files,
                       const CertificateFiles& ca) {
  const bool is_ca = name == "ca";
  const std::string scratch = std::filesystem::path(files.key).parent_path();
  const std::string request = scratch + "/request";
  const std::string failure = "cannot create the certificate of " + name;
  openssl({"req", "-new", "-nodes", "-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:prime256v1", "-subj",
           "/O=agon/CN=" + name, "-keyout", files.key, "-out", request},
          failure);
  std::vector<std::string> args = {"-in", request, "-out", files.certificate, "-notext", "-extensions", "extensions"};
  args.insert(args.end(), {"-startdate", start_of_validity(), "-days", kValidDays, "-keyfile", ca.key});
  if (is_ca)
    args.push_back("-selfsign");
  else
    args.insert(args.end(), {"-cert", ca.certificate});
  openssl_ca(scratch, "", fmt::format("basicConstraints = critical,CA:{}\n{}\n", is_ca, usage), args, failure);
}

/// Describes what make_certificates() has issued.
struct IssuedCertificates {
  bool has_new_ca;
  std::vector<std::string> names;
};

/// Creates a certificate authority (CA) in `folder`, with certificates for the server and for `sites` sites. If
/// `folder` already has a CA, only adds sites until there are `sites`.
IssuedCertificates make_certificates(const std::string& folder, int sites, const std::vector<std::string>& hosts) {
  if (sites < 1 || sites > kMaxCertificates)
    fail(ErrorCode::kUsage, "--sites is {}, expected 1 to {}", sites, kMaxCertificates);
  const std::string alternative_names = "subjectAltName=" + server_names(hosts);
  const auto has = [&](const std::string& file) { return std::filesystem::exists(folder + "/" + file); };
  const bool has_ca = has("ca.crt") && has("ca.key");
  // Find the highest site number. Lower ones are never issued again, because they may have been revoked.
  int last_site = has_ca ? kMaxCertificates : 0;
  while (last_site > 0 && !has(fmt::format("site-{}.crt", last_site))) --last_site;
  if (last_site >= sites)
    fail(ErrorCode::kUsage,
         "{}/site-{}.crt already exists and will not be overwritten; raise --sites to add sites, or choose another "
         "folder",
         folder, last_site);
  if (has_ca && !hosts.empty())
    fail(ErrorCode::kUsage, "{} has a CA, and its server's certificate stays as it is; remove --host to add sites",
         folder);
  std::vector<std::string> names;
  if (!has_ca) names = {"ca", "server"};
  for (int site = last_site + 1; site <= sites; ++site) names.push_back(fmt::format("site-{}", site));
  const OutputCheck check(folder, [&] { check_no_overwrite(folder, names); });
  AtomicFileGroup draft(folder);
  const CertificateFiles ca =
      has_ca ? CertificateFiles{folder + "/ca.crt", folder + "/ca.key"} : stage_certificate(draft, "ca");
  for (const std::string& name : names) {
    const CertificateFiles files = name == "ca" ? ca : stage_certificate(draft, name);
    issue_certificate(name, key_usage(name, alternative_names), files, ca);
  }
  draft.commit();
  return {.has_new_ca = !has_ca, .names = names};
}

/// Implements `agon certificates --sites`.
void run_issue_command(const std::string& folder, int sites, const std::vector<std::string>& hosts) {
  const IssuedCertificates issued = make_certificates(folder, sites, hosts);
  update_crl(folder, /*certificates=*/{});  // Creates or renews the list, and revokes nothing.
  if (issued.has_new_ca)
    print_stdout(
        "Wrote the certificates to {0}. The server needs ca.crt, ca.crl, server.crt and server.key; site K needs "
        "ca.crt, site-K.crt and site-K.key.\n"
        "Keep {0}/ca.key secret: anyone who has it can issue certificates that the server accepts.\n",
        folder);
  else
    print_stdout("Added {} to {}. Site K needs ca.crt, site-K.crt and site-K.key.\n", format_list(issued.names),
                 folder);
}

void add_certificates(CLI::App& program) {
  struct Arguments {
    std::string folder;
    int sites = 0;
    std::vector<std::string> hosts;
    std::vector<std::string> revoke;
  };
  const auto arguments = std::make_shared<Arguments>();
  CLI::App* command =
      program.add_subcommand("certificates", "Create or revoke TLS certificates for agon serve and agon join");
  command->add_option("DIR", arguments->folder, "Folder of the CA and the certificates")->required();
  CLI::Option* sites =
      command
          ->add_option(
              "--sites", arguments->sites,
              "Create a CA, and certificates for the server and K sites; with the CA in DIR, add the missing sites")
          ->type_name("K");
  command
      ->add_option("--host", arguments->hosts,
                   "Host name or IP address by which sites reach the server (repeatable; default: any)")
      ->type_name("HOST")
      ->allow_extra_args(false)
      ->needs(sites);
  command->add_option("--revoke", arguments->revoke, "Add a certificate to DIR/ca.crl, the file for --crl (repeatable)")
      ->type_name("FILE")
      ->allow_extra_args(false)
      ->excludes(sites);
  command->footer(
      "The certificates are valid from a day ago, for clocks that are behind, and for one year.\n"
      "You can use your own CA instead: the server's certificate must list its host name or address,\n"
      "and each site's common name (CN) must be its site name.\n\n"
      "Examples:\n"
      "  agon certificates keys --sites 3 --host server.example.org\n"
      "  agon certificates keys --revoke keys/site-2.crt");
  command->callback([arguments, sites] {
    const auto& [folder, count, hosts, revoke] = *arguments;
    if (revoke.empty() && sites->count() == 0)
      fail(ErrorCode::kUsage, "expected --sites K or --revoke FILE, got neither");
    if (revoke.empty()) return run_issue_command(folder, count, hosts);
    update_crl(folder, revoke);
    print_stdout("Wrote {}/ca.crl. It applies to new connections of programs that read it with --crl.\n", folder);
  });
}

const CommandRegistration kCertificatesCommand("certificates", add_certificates);

}  // namespace
}  // namespace agon::cli
