#include "algorithms/train/provenance.h"

#include <numeric>

#include "algorithms/core/context.h"
#include "algorithms/core/options.h"
#include "datasets/partition/shards.h"
#include "datasets/sites.h"
#include "engine/io/checksum.h"
#include "engine/text.h"
#include "kernels/error.h"

namespace agon {

Provenance::Part Provenance::Part::of(const Dataset& data) { return {data.count(), checksum_text(data.checksum())}; }

bool Provenance::Part::fits(const Part& other) const {
  return images == other.images && (checksum.empty() || other.checksum.empty() || checksum == other.checksum);
}

Provenance Provenance::of(const TrainContext& context, const DataSource& data) {
  Provenance result;
  result.workers = context.workload().workers;
  for (const char* network : {"generator", "discriminator"})
    result.pretrained |=
        !(context.config().model(network).init_from + context.config().model(network).frozen_weights).empty();
  if (data.sites) result.sites = std::ssize(data.sites->metadata());
  result.warnings = data.sites ? data.sites->all().warnings : warning_kinds(data.train.findings());
  if (data.sites) {
    const DatasetMetadata& metadata = data.sites->all();
    const std::vector<int64_t> sizes = sizes_of(metadata.workers);
    for (size_t n = 0; n < sizes.size(); ++n)
      result.data.push_back({sizes[n], metadata.checksums[n] == 0 ? "" : checksum_text(metadata.checksums[n])});
  } else {
    const std::vector<int64_t>& sizes = context.workload().shard_sizes;
    result.data = {Part::of(data.train)};
    result.test_split = data.test.has_value();
    result.all_used = std::accumulate(sizes.begin(), sizes.end(), int64_t{0}) >= data.train.count() &&
                      context.config().data.partition.kind != "diet";
  }
  return result;
}

nlohmann::json Provenance::to_json() const {
  nlohmann::json parts = nlohmann::json::array();
  for (const Part& part : data) {
    parts.push_back({{"images", part.images}});
    if (!part.checksum.empty()) parts.back()["checksum"] = part.checksum;
  }
  nlohmann::json json = {{"pretrained", pretrained}, {"data", parts},      {"test_split", test_split},
                         {"all_used", all_used},     {"workers", workers}, {"sites", sites}};
  if (!warnings.empty()) json["warnings"] = warning_names(warnings);
  return json;
}

std::optional<Provenance> Provenance::parse(const std::string& text, const std::string& source) {
  if (text.empty()) return std::nullopt;
  try {
    const nlohmann::json json = parse_json(text);
    Provenance result;
    json.at("pretrained").get_to(result.pretrained);
    json.at("test_split").get_to(result.test_split);
    json.at("all_used").get_to(result.all_used);
    json.at("workers").get_to(result.workers);
    json.at("sites").get_to(result.sites);
    if (json.contains("warnings"))
      result.warnings = parse_warning_kinds(UntrustedJson::parse(text, "the provenance of " + source).at("warnings"));
    bool valid = json.at("data").is_array();
    for (const nlohmann::json& part : json.at("data")) {
      const Part& added = result.data.emplace_back(Part{part.value("images", int64_t{0}), part.value("checksum", "")});
      valid &= added.images >= 0 && added.images <= INT32_MAX;
    }
    if (valid) return result;
  } catch (const nlohmann::json::exception&) {  // reported below
  }
  fail(ErrorCode::kData, "the metadata entry \"provenance\" of {} is damaged; restore the file, or generate it again",
       source);
}

}  // namespace agon
