#include "algorithms/train/fingerprint.h"

#include <fmt/format.h>
#include <algorithm>
#include <nlohmann/json.hpp>
#include <set>
#include <vector>

#include "algorithms/core/options.h"
#include "algorithms/core/program.h"
#include "algorithms/core/registry.h"
#include "algorithms/train/program_networks.h"
#include "datasets/sites.h"
#include "engine/text.h"
#include "kernels/error.h"

namespace agon {
namespace {

/// One item of a fingerprint: {"10 workers"}, or a network's input and layers, {"generator 1x1x100", "linear ...",
/// ...}.
using FingerprintField = std::vector<std::string>;

/// Splits `text` at every occurrence of `separator`, like Python's str.split().
std::vector<std::string> split_at(const std::string& text, const std::string& separator) {
  std::vector<std::string> pieces;
  size_t begin = 0;
  for (size_t end = text.find(separator); end != std::string::npos; end = text.find(separator, begin)) {
    pieces.push_back(text.substr(begin, end - begin));
    begin = end + separator.size();
  }
  pieces.push_back(text.substr(begin));
  return pieces;
}

/// Splits a fingerprint into its fields: algorithm, workers, batch size, seed, generator, discriminator and data. For a
/// Program, its declared models, loaders and buffers take the place of the two networks.
std::vector<FingerprintField> fingerprint_fields(const std::string& fingerprint) {
  // "; " separates both the sections and the layers within one. A section is recognized by its first word.
  std::vector<FingerprintField> sections;
  for (const std::string& piece : split_at(fingerprint, "; ")) {
    if (sections.empty() || piece.starts_with("generator ") || piece.starts_with("discriminator ") ||
        piece.starts_with("data ") || piece.starts_with("the ") || piece.starts_with("a "))
      sections.emplace_back();
    sections.back().push_back(piece);
  }
  // The first section, "md-gan with 10 workers, batch 10, seed 1", holds four fields.
  std::vector<FingerprintField> fields;
  for (const std::string& half : split_at(sections.front().front(), " with "))
    for (const std::string& item : split_at(half, ", ")) fields.push_back({item});
  fields.insert(fields.end(), sections.begin() + 1, sections.end());
  return fields;
}

/// Describes element `index` of a field: the field itself, or one layer of a network.
std::string describe_field(const FingerprintField& field, size_t index) {
  if (field.empty()) return "nothing";
  if (index == 0) return field.front();
  const std::string network = field.front().substr(0, field.front().find(' '));
  return index < field.size() ? fmt::format("{}.layers[{}] \"{}\"", network, index - 1, field[index])
                              : fmt::format("a {} of {} layers", network, field.size() - 1);
}

}  // namespace

std::string run_fingerprint(const Settings& settings, const TrainContext& context, const DataSource& data) {
  const Workload& workload = context.workload();
  return fmt::format("{} with {} workers, batch {}, seed {}{}; data {:016x}", config_of(settings).algorithm.name,
                     workload.workers, workload.batch, workload.seed, context.networks().fingerprint(),
                     data.sites ? data.sites->all().checksum : data.train.checksum());
}

bool is_resumable(const std::string& stored, const std::string& current) {
  constexpr size_t kBatch = 2;  // index of the batch size among the fields
  std::vector<FingerprintField> before = fingerprint_fields(stored);
  const std::vector<FingerprintField> now = fingerprint_fields(current);
  if (before.size() > kBatch) before[kBatch] = now.at(kBatch);
  return before == now;
}

std::string fingerprint_difference(const std::string& stored, const std::string& current) {
  std::vector<FingerprintField> before = fingerprint_fields(stored);
  std::vector<FingerprintField> now = fingerprint_fields(current);
  const size_t count = std::max(before.size(), now.size());
  before.resize(count);
  now.resize(count);
  std::vector<std::string> expected, got;
  for (size_t i = 0; i < count; ++i) {
    if (before[i] == now[i]) continue;
    const auto index = static_cast<size_t>(std::ranges::mismatch(before[i], now[i]).in1 - before[i].begin());
    expected.push_back(describe_field(before[i], index));
    got.push_back(describe_field(now[i], index));
  }
  return fmt::format("it was made for {}, but this run has {}", format_list(expected), format_list(got));
}

std::string changed_data_advice(const std::string& stored, const std::string& current) {
  if (fingerprint_fields(stored).back() == fingerprint_fields(current).back()) return "";
  if (main_program()) return ". The training data, or the options for reading them, have changed; restore them";
  return ". The training data, or the options for reading them, have changed. Restore them to resume. To continue on "
         "the new data, start a run with another --out and --set generator.init_from=RUN --set "
         "discriminator.init_from=RUN, where RUN is this run's folder; images keep their side of the held-out split";
}

bool is_machine_specific(const std::string& key) {
  static const std::set<std::string> keys = {"run.device",
                                             "run.threads",
                                             "run.plugins",
                                             "run.keep_checkpoints",
                                             "data.path",
                                             "data.sites",
                                             "eval.extractor",
                                             "generator.init_from",
                                             "discriminator.init_from",
                                             "generator.frozen_weights",
                                             "discriminator.frozen_weights",
                                             "data.labels"};
  return keys.contains(key);
}

void check_fingerprints_agree(Communicator& processes, const std::string& fingerprint) {
  // Each rank derives the timing of collectives from its data and settings, so a mismatch would deadlock.
  if (const std::string root = processes.broadcast(fingerprint); root != fingerprint)
    fail(ErrorCode::kData, "rank {} does not see the same data and settings as the run on rank 0: {}", processes.rank(),
         fingerprint_difference(root, fingerprint));
}

void check_settings_agree(Communicator& processes, const Settings& settings) {
  if (processes.size() == 1) return;
  Settings root = settings;
  root.read_toml(processes.broadcast(settings.to_toml()), "the settings of rank 0");
  for (const Settings::Option& option : settings.options())
    if (!is_machine_specific(option.key) && root.raw(option.key) != settings.raw(option.key))
      fail(ErrorCode::kUsage, "{} is {} on rank {}, but {} on rank 0; start all ranks with the same settings",
           option.key, json_text(settings.raw(option.key)), processes.rank(), json_text(root.raw(option.key)));
}

}  // namespace agon
