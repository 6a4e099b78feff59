// agon extractor: trains the classifier that provides the features for the Fréchet distance and the other scores.
#include "algorithms/metrics/extractor.h"

#include <CLI/CLI.hpp>
#include <memory>
#include <nlohmann/json.hpp>

#include "engine/io/files.h"
#include "engine/text.h"
#include "tools/app/format.h"
#include "tools/app/outputs.h"
#include "tools/app/sources.h"
#include "tools/app/train/progress.h"
#include "tools/cli/commands.h"
#include "tools/cli/options.h"

namespace agon::cli {
namespace {

void add_extractor(CLI::App& program) {
  struct Arguments {
    std::string data, out, device = "auto";
    std::vector<std::string> reading;
    int64_t epochs = 0;
    uint64_t seed = 1;
    bool json = false, quiet = false;
  };
  const auto arguments = std::make_shared<Arguments>();
  CLI::App* command =
      program.add_subcommand("extractor", "Train a feature extractor for evaluation, and print its accuracy");
  command->add_option("--data", arguments->data, "Image dataset, preferably labeled; agon data convert resizes one")
      ->type_name("PATH|NAME")
      ->required();
  command->add_option("--out", arguments->out, "Output file (.safetensors)")
      ->check(writable)
      ->type_name("FILE")
      ->required();
  add_integer_option(*command, "--epochs", arguments->epochs, 1,
                     "Number of epochs (default: enough for about 3,000 steps)")
      ->type_name("N");
  add_seed_option(*command, arguments->seed, "Seed for initialization and shuffling (default: 1)");
  add_device_option(*command, arguments->device);
  command->add_flag("--json", arguments->json, "Print accuracy and hash as JSON on one line");
  command->add_flag("--quiet", arguments->quiet, "Do not print progress");
  add_read_options(*command, arguments->reading, ReadFlags::kLayout);
  add_force_flag(*command);
  command->footer(
      "Examples:\n"
      "  agon extractor --data mnist/ --out mnist-extractor.safetensors\n"
      "  agon eval runs/md-gan-mnist-mlp-1 --data mnist/ --extractor mnist-extractor.safetensors");
  command->callback([arguments] {
    if (!arguments->out.ends_with(".safetensors"))
      fail(ErrorCode::kUsage, "--out is {}, expected a name that ends in .safetensors", arguments->out);
    check_not_overwriting(arguments->out, arguments->data);
    const OutputCheck check = check_may_replace(arguments->out, terminal(), {}, Packed::kExtractor);
    if (arguments->quiet) hide_read_progress();
    const DataSource data = open_dataset(arguments->data, data_options(arguments->reading));
    AtomicFile file(arguments->out);  // Fail before training if the file cannot be created.
    Progress progress(terminal());
    const FeatureExtractor extractor =
        train_extractor(open_device(arguments->device), data, {.epochs = arguments->epochs, .seed = arguments->seed},
                        arguments->quiet ? ExtractorCallback() : progress.extractor_watch());
    extractor.save(file);
    file.commit();
    const ExtractorCard& card = extractor.card();
    if (arguments->json) {
      const nlohmann::json result = {{"accuracy", card.accuracy},   {"tested", card.tested},
                                     {"tested_on", card.tested_on}, {"classes", card.classes},
                                     {"hash", extractor.hash()},    {"file", arguments->out}};
      print_stdout("{}\n", json_text(result));
    } else {
      print_stdout("accuracy {:.2f}% on {} {} images; {} classes, weights hash {}; written to {}\n",
                   100 * card.accuracy, format_count(card.tested), card.tested_on, card.classes, extractor.hash(),
                   arguments->out);
    }
  });
}

const CommandRegistration kExtractorCommand("extractor", add_extractor);

}  // namespace
}  // namespace agon::cli
