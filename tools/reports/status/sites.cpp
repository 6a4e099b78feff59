#include "tools/reports/status/sites.h"

#include <nlohmann/json.hpp>

#include "kernels/error.h"
#include "tools/app/format.h"

namespace agon::app {

Address parse_address(const std::string& text, const Credentials& files) {
  const size_t colon = text.rfind(':');
  const std::string digits = colon == std::string::npos ? "" : text.substr(colon + 1);
  const bool is_number =
      !digits.empty() && digits.size() <= 5 && digits.find_first_not_of("0123456789") == std::string::npos;
  const int port = is_number ? std::stoi(digits) : 0;
  if (colon == 0 || port < 1 || port > 65535)
    fail(ErrorCode::kUsage, "expected HOST:PORT, such as server.example.org:7000, got {}", text);
  const int tls_files = !files.certificate.empty() + !files.key.empty() + !files.authority.empty();
  if (tls_files != 0 && tls_files != 3)
    fail(ErrorCode::kUsage,
         "expected all of --cert, --key and --ca, got {} of them; pass all three, or none for a run on one machine",
         tls_files);
  if (tls_files == 0 && !files.revocations.empty())
    fail(ErrorCode::kUsage, "--crl needs TLS; pass --cert, --key and --ca, too");
  Address address{.host = text.substr(0, colon), .port = static_cast<uint16_t>(port)};
  address.credentials = files;
  return address;
}

std::string describe_site(const DatasetMetadata& site) {
  int64_t samples = 0;
  for (const auto& counts : site.workers)
    for (const int64_t count : counts) samples += count;
  std::string classes;
  if (site.classes > 0) classes = fmt::format(" in {} class{}", site.classes, site.classes == 1 ? "" : "es");
  const char* masks = site.annotations.mask_values.empty() ? "" : ", with masks,";
  const char* attributes = site.annotations.attributes.empty() ? "" : " with attributes";
  return fmt::format("{} {}{}{}{} for {} worker{}", format_count(samples), site.samples_text(), classes, masks,
                     attributes, site.workers.size(), site.workers.size() == 1 ? "" : "s");
}

nlohmann::json traffic_by_site(const CommStats& comm_stats, const Sites& sites) {
  std::map<std::string, std::map<std::string, std::map<std::string, int64_t>>> traffic;
  for (const auto& [key, counters] : comm_stats.entries()) {
    const auto [kind, worker] = key;
    if (worker < 0 || worker >= std::ssize(sites.all().workers)) continue;
    auto& bytes = traffic[sites.site_of(worker)][name(kind)];
    bytes["sent_bytes"] += counters.sent.bytes;
    bytes["received_bytes"] += counters.received.bytes;
  }
  return traffic;
}

}  // namespace agon::app
