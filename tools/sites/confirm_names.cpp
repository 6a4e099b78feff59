#include "tools/sites/confirm_names.h"

#include <algorithm>
#include <string_view>
#include <vector>

#include "datasets/name_list.h"
#include "engine/text.h"
#include "tools/app/host.h"
#include "tools/app/shared_text.h"

namespace agon::app {
namespace {

bool is_short_number(std::string_view text, size_t max_digits) {
  return !text.empty() && text.size() <= max_digits && text.find_first_not_of("0123456789") == text.npos;
}

/// Returns true if a class is called anything but its index, a number below 100, or what label_by_foreground() calls
/// it. A longer number could be a patient's.
bool has_class_names(const std::vector<std::string>& classes) {
  constexpr std::string_view kStructure = "foreground ";  // followed by a value of the masks
  for (size_t i = 0; i < classes.size(); ++i) {
    const std::string& name = classes[i];
    const bool is_number = name == std::to_string(i) || is_short_number(name, 2);
    const bool is_structure = name.starts_with(kStructure) && is_short_number(name.substr(kStructure.size()), 3);
    if (!is_number && !is_structure && name != "background" && name != "foreground") return true;
  }
  return false;
}

/// Returns which of the other parts of the metadata hold names from the data. The remaining texts of PixelInfo are
/// numbers, or terms from a fixed list.
std::vector<std::string> other_named_parts(const DatasetMetadata& site) {
  std::vector<std::string> parts;
  if (!site.annotations.attributes.empty()) parts.emplace_back("attributes");
  if (!site.pixels.contrasts.empty()) parts.emplace_back("contrasts");
  if (!site.pixels.mask_classes.empty()) parts.emplace_back("mask classes");
  return parts;
}

/// Returns the value of --consent that confirms exactly the names of `site`.
std::string consent_to_names(const DatasetMetadata& site) {
  const std::string hash =
      hash_of_names({hash_of_names(site.class_names), hash_of_names(site.annotations.attribute_names()),
                     site.pixels.contrasts, site.pixels.mask_classes});
  return "names-" + hash.substr(0, 16);
}

}  // namespace

bool is_settings_hash(const std::string& consent) {
  return consent.size() == 64 && consent.find_first_not_of("0123456789abcdef") == consent.npos;
}

void confirm_names(const DatasetMetadata& site, const NameConfirmation& given, const Frontend& frontend) {
  show_text("the server and the other sites will get",
            {{"site", {site.site}},
             {"classes", listed_names(site.class_names)},
             {"attributes", listed_names(site.annotations.attribute_names())},
             {"images", {site.pixels.text()}},
             {"warnings", warning_names(site.warnings)}},
            frontend);
  const std::string consent = consent_to_names(site);
  if (given.consent == consent || is_settings_hash(given.consent)) return;
  if (!given.consent.empty())
    fail(ErrorCode::kUsage,
         "--consent is {:.100}, which is neither a hash from --check nor that of the names above, so nothing has been "
         "sent; if they identify nobody, pass --consent {}",
         given.consent, consent);
  std::vector<std::string> parts = other_named_parts(site);
  const bool classes_suffice = parts.empty();
  if (!given.lists_classes && has_class_names(site.class_names)) parts.insert(parts.begin(), "classes");
  if (parts.empty() || frontend.confirm("Send it?")) return;
  fail(ErrorCode::kUsage,
       "the names of the {} above were not confirmed, so nothing has been sent; if they identify nobody, answer yes at "
       "a terminal, {}or pass --consent {}",
       format_list(parts), classes_suffice ? "list them with --classes, " : "", consent);
}

}  // namespace agon::app
