#include "algorithms/core/annotated_data.h"

#include <algorithm>
#include <map>
#include <utility>

#include "algorithms/core/options.h"
#include "engine/text.h"

namespace agon {
namespace {

/// Returns the annotations of `data` with a binary attribute for each site. Within a class, the other attributes are
/// taken to be alike at all sites.
AnnotationInfo with_site_attributes(const DataShape& data) {
  std::map<std::string, std::vector<double>> counts;  // by site, [classes]
  std::vector<double> totals(data.workers.front().size());
  for (size_t n = 0; n < data.workers.size(); ++n) {
    std::vector<double>& own = counts.try_emplace(data.worker_sites[n], totals.size()).first->second;
    for (size_t y = 0; y < totals.size(); ++y) {
      const double count = static_cast<double>(data.workers[n][y]) * data.count_scales[n];
      own[y] += count;
      totals[y] += count;
    }
  }
  AnnotationInfo info = data.annotations;
  std::vector<AnnotationInfo::Component> pooled = std::exchange(info.components, {});
  for (size_t y = 0; y < totals.size() && info.attributes.empty(); ++y)
    pooled.push_back({static_cast<int32_t>(y), totals[y]});
  constexpr size_t kMaxComponents = 1 << 14;
  if (info.attributes.size() + counts.size() > kMaxAttributes || pooled.size() * counts.size() > kMaxComponents)
    fail(ErrorCode::kUsage, "{} sites are too many for gan.site_condition with these classes and attributes; remove it",
         counts.size());
  const size_t size = info.attributes.size() + counts.size();
  for (const auto& [site, own] : counts) {
    if (std::ranges::count(info.attribute_names(), site_attribute(site)) > 0)
      fail(ErrorCode::kUsage, "gan.site_condition is set, but the data have the attribute {}; remove one",
           site_attribute(site));
    for (AnnotationInfo::Component component : pooled) {
      if (own[component.label] == 0) continue;
      component.count = std::max(1e-6, component.count * own[component.label] / totals[component.label]);
      component.means.resize(size);
      component.means[info.attributes.size()] = 1;
      info.components.push_back(std::move(component));
    }
    info.attributes.push_back({.name = site_attribute(site), .high = 1});
  }
  return info;
}

}  // namespace

void describe_annotations(GeneratorSpec& spec, const Settings& settings, const DataShape& data) {
  const RunConfig::Gan& gan = config_of(settings).gan;
  spec.annotations = gan.site_condition && !data.worker_sites.empty() ? with_site_attributes(data) : data.annotations;
  if (spec.annotations != AnnotationInfo() && gan.condition_channels > 0)
    fail(ErrorCode::kUsage,
         "gan.condition_channels cannot be combined with masks or attributes; pass --masks none and --attributes none, "
         "and no gan.site_condition");
}

void check_reads_condition(const nlohmann::json& layers, const char* network, const GeneratorSpec& spec) {
  if (!spec.annotations.attributes.empty() && json_text(layers).find("\"condition\"") == std::string::npos)
    fail(ErrorCode::kUsage,
         "no layer of the {} takes the input \"condition\", which holds the attributes; leave out the preset to get "
         "networks that do, or pass --attributes none",
         network);
}

}  // namespace agon
