// agon audit: measures whether samples are useful, and what they reveal about the training images.
#include <CLI/CLI.hpp>
#include <filesystem>
#include <memory>
#include <nlohmann/json.hpp>

#include "algorithms/metrics/audit.h"
#include "algorithms/train/run_folder.h"
#include "algorithms/train/sample_writer.h"
#include "datasets/float_samples.h"
#include "datasets/folders/folder.h"
#include "datasets/formats/packed.h"
#include "datasets/image/image.h"
#include "engine/io/files.h"
#include "engine/text.h"
#include "tools/agon/commands/commands.h"
#include "tools/agon/commands/sample.h"
#include "tools/agon/common/audit_data.h"
#include "tools/agon/common/audit_run.h"
#include "tools/agon/common/format.h"
#include "tools/agon/common/options.h"
#include "tools/agon/common/progress.h"
#include "tools/agon/common/sample_files.h"
#include "tools/agon/common/samples.h"
#include "tools/agon/common/sources.h"
#include "tools/agon/report/audit_page.h"

namespace agon::cli {
namespace {

struct AuditArguments {
  std::string source, data, unseen, out, without_copies, fail_on, device = "auto";
  std::vector<std::string> reading;
  AuditOptions options;
  int threads = 0;
  bool no_images = false, json = false;
};

/// Returns the path of the page: --out, or audit.html in the run folder, or else in the current folder.
std::string audit_page_path(const AuditArguments& arguments) {
  const std::string out = arguments.out.empty()
                              ? (std::filesystem::path(run_folder_of(arguments.source)) / "audit.html").string()
                              : arguments.out;
  if (!out.ends_with(".html") && !out.ends_with(".htm"))
    fail(ErrorCode::kUsage, "--out is {}, expected a name that ends in .html", out);
  check_writable(out);
  return out;
}

void check_without_copies(const AuditArguments& arguments) {
  const std::string& path = arguments.without_copies;
  if (path.empty()) return;
  if (!path.ends_with(".safetensors") && !path.ends_with(".npz") && !path.ends_with('/'))
    fail(ErrorCode::kUsage, "--without-copies is {}, expected a name that ends in .safetensors, .npz or /", path);
  std::error_code ignored;
  const bool overwrites =
      std::ranges::any_of(std::array{arguments.source, arguments.data, arguments.unseen},
                          [&](const std::string& input) { return std::filesystem::equivalent(path, input, ignored); });
  if (overwrites || (std::filesystem::is_directory(path) && has_images(path)))
    fail(ErrorCode::kUsage,
         "--without-copies {} would overwrite an input or mix with other images; choose another path", path);
  if (path.ends_with(".safetensors")) check_no_test_split(path, "a set of samples");
}

/// Generates samples in their full size, with labels in the class proportions of `real`.
Dataset draw_samples(Generator& generator, const Dataset& real, const AuditOptions& options) {
  constexpr int64_t kDefaultCount = 5000;
  const GeneratorSpec& spec = generator.spec();
  const std::vector<int32_t> labels =
      audit_labels(spec, real, options.samples > 0 ? options.samples : kDefaultCount, options.seed);
  if (generates_floats(spec)) return generate_floats(generator, labels, options.seed);
  const auto pixels = std::make_shared<const std::vector<uint8_t>>(
      channels_first(generator.images(labels, options.seed, RandomStream::kSampling, 0), spec.sample));
  return Dataset({.name = "the samples",
                  .count = std::ssize(labels),
                  .channels = spec.sample.channels,
                  .height = spec.sample.height,
                  .width = spec.sample.width,
                  .images = pixels->data(),
                  .labels = spec.classes > 0 ? labels : std::vector<int32_t>(),
                  .class_names = spec.class_names,
                  .storage = pixels});
}

/// Writes the samples that do not count as copies, and returns their number. Writes nothing if there are none.
int64_t write_without_copies(const std::string& path, const Dataset& samples, const Memorization& found,
                             const std::string& provenance) {
  RawSplit kept = unpacked(samples);
  kept.labels.clear();
  kept.notes.clear();
  std::vector<int64_t> indices;
  for (int64_t i = 0; i < samples.count(); ++i) {
    if (found.is_copy(i)) continue;
    indices.push_back(i);
    if (samples.classes() > 0) kept.labels.push_back(samples.labels()[i]);
  }
  kept.count = std::ssize(indices);
  kept.image = [&, image = kept.image](int64_t i, uint8_t* to) { image(indices[i], to); };
  if (kept.count > 0) write_samples(path, in_memory(kept), provenance);
  return kept.count;
}

void audit(AuditArguments arguments) {
  if (!std::filesystem::exists(arguments.source)) generator_file(arguments.source);  // Throws "not found".
  const std::string out = audit_page_path(arguments);
  check_without_copies(arguments);
  const auto device = open_device(arguments.device, arguments.threads);
  const std::string recorded = stored_provenance(arguments.source);
  const std::optional<Provenance> provenance = Provenance::parse(recorded, arguments.source);
  const AuditSource real =
      open_audit_data(arguments.source, provenance, arguments.data, arguments.unseen, arguments.reading);
  const Dataset& train = real.data.train;
  if (arguments.without_copies.ends_with('/') && (train.is_float() || !is_drawable(train.channels())))
    fail(ErrorCode::kUsage,
         "--without-copies is {}, but these samples do not fit into PNG files; expected .npz or "
         ".safetensors",
         arguments.without_copies);
  AuditOptions& options = arguments.options;
  options.run = open_audit_run(arguments.source, real.data, std::max<int64_t>(1, options.utility.max_workers));
  options.run.known = provenance || holds_generator(arguments.source);
  if (provenance && !provenance->pretrained && !provenance->spent.is_null())
    options.run.privacy = {provenance->spent.at("epsilon").get<double>(), provenance->spent.at("delta").get<double>()};
  Progress progress;
  options.on_progress = [&](const std::string& stage, double done) { progress.show_stage(stage, done); };

  Audit result;
  std::vector<std::string> doubts;
  std::optional<Dataset> samples = load_samples(arguments.source, train, data_options(arguments.reading), &doubts);
  if (samples && options.samples > 0)
    fail(ErrorCode::kUsage, "--samples applies to a generator, but {} contains samples; remove --samples",
         arguments.source);
  if (!samples) {
    Generator generator = open_generator(device, arguments.source);
    if (arguments.without_copies.empty())
      result = audit_generator(device, generator, real.data, options);
    else
      samples = draw_samples(generator, train, options);
  }
  if (samples) result = audit_samples(device, *samples, real.data, options);
  result.notes.insert(result.notes.begin(), real.notes.begin(), real.notes.end());
  for (const std::string& doubt : doubts) result.add_reason(Verdict::kReview, doubt);
  int64_t trained = 0;
  for (const Provenance::Part& part : provenance ? provenance->data : real.parts) trained += part.images;
  if (real.data.incomplete.empty() && trained > train.count())
    result.add_reason(Verdict::kPass,
                      fmt::format("This audit covers {} of the {} training images. Every other site must "
                                  "run its own audit before a release.",
                                  train.count(), trained));

  nlohmann::json json = result.to_json();
  json["provenance"] = provenance ? provenance->to_json() : nlohmann::json();
  json["privacy"] = provenance ? json["provenance"]["privacy"] : nlohmann::json();
  json["page"] = out;
  write_atomically(out, arguments.no_images ? audit_page_without_images(result, provenance)
                                            : audit_page(result, provenance, arguments.source, real.name));
  std::string written = fmt::format("wrote {}{}\n", out,
                                    arguments.no_images ? "" : "; it shows real training images, so do not release it");
  if (const std::string& path = arguments.without_copies; !path.empty()) {
    const int64_t kept = write_without_copies(path, *samples, result.memorization, recorded);
    json["without_copies"] = {{"path", kept > 0 ? nlohmann::json(path) : nlohmann::json()}, {"samples", kept}};
    written += kept > 0 ? fmt::format("wrote {} with the {} of {} samples that are not copies; audit it again\n", path,
                                      kept, samples->count())
                        : fmt::format("did not write {}: all samples are copies\n", path);
  }
  print_stdout("{}", arguments.json ? json_text(json) + "\n" : audit_summary(result, provenance) + written);
  if (!arguments.fail_on.empty() && result.verdict >= (arguments.fail_on == "fail" ? Verdict::kFail : Verdict::kReview))
    fail(static_cast<ErrorCode>(5), "the verdict is {} (--fail-on {}): {} See {}", name(result.verdict),
         arguments.fail_on, result.reasons.front().text, out);
}

}  // namespace

void add_audit(CLI::App& program) {
  const auto arguments = std::make_shared<AuditArguments>();
  AuditOptions& options = arguments->options;
  CLI::App* command = program.add_subcommand(
      "audit", "Check whether samples are useful, and whether they copy or reveal training images");
  command
      ->add_option("RUN|SAMPLES", arguments->source,
                   "A run folder, a checkpoint in one, a generator file, a file of samples, or a folder of "
                   "images with one sub-folder per class")
      ->required();
  command->add_option("--data", arguments->data, "Real dataset that was trained on (default: that of the run)")
      ->type_name("PATH|NAME");
  command
      ->add_option("--unseen", arguments->unseen,
                   "Real images from the same source that were never trained on (default: the test split of --data)")
      ->type_name("PATH");
  command
      ->add_option("--out", arguments->out,
                   "Output file, a self-contained HTML page (default: RUN/audit.html, or audit.html without a run)")
      ->type_name("FILE.html");
  command->add_flag(
      "--no-images", arguments->no_images,
      "Leave all images, paths, and names of classes and sites out of the page, so that it can be shared");
  command->add_option("--fail-on", arguments->fail_on, "Exit with code 5 if the verdict is this one or worse")
      ->check(CLI::IsMember({"review", "fail"}).description(""))
      ->type_name("review|fail");
  command
      ->add_option("--without-copies", arguments->without_copies,
                   "Write the samples that do not count as copies, as .safetensors, .npz, or a folder that ends in /")
      ->check(check_writable)
      ->type_name("PATH");
  add_integer_option(*command, "--samples", options.samples, 1,
                     "Number of samples to generate and check (default: 20,000, of which 5,000 are checked for "
                     "copies; fewer for a costly generator; 5,000 with --without-copies)",
                     1'000'000)
      ->type_name("N");
  add_integer_option(*command, "--steps", options.utility.steps, 10,
                     "Training steps of each classifier, with 100 images each (default: 600)", 1'000'000)
      ->type_name("N");
  add_integer_option(*command, "--max-workers", options.utility.max_workers, 0,
                     "Most workers to train a classifier for on their own data alone, and most discriminators to "
                     "attack (default: 4)")
      ->type_name("N");
  add_seed_option(*command, options.seed, "Seed of the samples, the classifiers and the attacks (default: 1)");
  add_plugin_option(*command);
  command->add_option("--device", arguments->device, "Device: auto (default), cpu, cuda or cuda:K")
      ->type_name("DEVICE");
  add_integer_option(*command, "--threads", arguments->threads, 0, "CPU threads (default: 0, all cores)", 4096)
      ->type_name("N");
  command->add_flag("--json", arguments->json, "Print the result as JSON on one line");
  add_read_options(*command, arguments->reading);
  command->footer(
      "The verdict is pass, review or fail. Without --fail-on, the exit code is 0 for all three. Without --no-images, "
      "the page shows real training images: do not release it.\n"
      "Examples:\n"
      "  agon audit runs/md-gan-mnist-mlp-1\n"
      "  agon audit fake.safetensors --data mnist/ --fail-on review --no-images --out audit.html");
  command->callback([arguments] {
    arguments->options.utility.seed = arguments->options.seed;
    audit(*arguments);
  });
}

}  // namespace agon::cli
