// agon extractor: the classifier behind MNIST score and Frechet distance.
#include "algorithms/metrics/extractor.h"

#include <CLI/CLI.hpp>
#include <memory>
#include <nlohmann/json.hpp>

#include "engine/io/files.h"
#include "engine/text.h"
#include "tools/agon/commands/commands.h"
#include "tools/agon/common/format.h"
#include "tools/agon/common/options.h"
#include "tools/agon/common/progress.h"
#include "tools/agon/common/sources.h"

namespace agon::cli {

void add_extractor(CLI::App& program) {
  struct Arguments {
    std::string data, out, device = "auto";
    int64_t epochs = 0;
    uint64_t seed = 1;
    bool json = false, quiet = false;
  };
  const auto arguments = std::make_shared<Arguments>();
  CLI::App* command = program.add_subcommand("scorer", "Trains the classifier that ms and fd use, prints its accuracy");
  command->add_option("--data", arguments->data, "Images, best with labels")->type_name("PATH|NAME")->required();
  command->add_option("--out", arguments->out, "The file to write, .safetensors")
      ->check(check_writable)
      ->type_name("FILE")
      ->required();
  add_integer_option(*command, "--epochs", arguments->epochs, 1, "Passes over the data (default: about 3,000 steps)")
      ->type_name("N");
  add_seed_option(*command, arguments->seed, "Of initial weights and order");
  command->add_option("--device", arguments->device, "auto, cpu, cuda or cuda:K")->type_name("DEVICE");
  command->add_flag("--json", arguments->json, "Print accuracy and hash as JSON on one line");
  command->add_flag("--quiet", arguments->quiet, "No progress");
  command->footer(
      "Examples:\n"
      "  agon extractor --data mnist/ --out mnist-scorer.safetensors\n"
      "  agon eval runs/md-gan-mnist-mlp-1 --data mnist/ --extractor mnist-scorer.safetensors");
  command->callback([arguments] {
    if (!arguments->out.ends_with(".safetensors"))
      fail(ErrorCode::kUsage, "--out is {}, expected a name that ends in .safetensors", arguments->out);
    check_not_overwriting(arguments->out, arguments->data);
    const DataSource data = open_dataset(arguments->data);
    AtomicFile file(arguments->out);  // before the training, which would be in vain
    Progress progress;
    const FeatureExtractor extractor =
        train_extractor(open_device(arguments->device), data, {.epochs = arguments->epochs, .seed = arguments->seed},
                        arguments->quiet ? ExtractorWatch() : progress.extractor_watch());
    extractor.save(file);
    file.commit();
    const ExtractorCard& card = extractor.card();
    if (arguments->json) {
      const nlohmann::json result = {{"accuracy", card.accuracy},   {"tested", card.tested},
                                     {"tested_on", card.tested_on}, {"classes", card.classes},
                                     {"hash", extractor.hash()},    {"file", arguments->out}};
      fmt::print("{}\n", json_text(result));
    } else {
      fmt::print("{:.2f}% of {} {} images recognized; {} classes, weights {}; written to {}\n", 100 * card.accuracy,
                 format_count(card.tested), card.tested_on, card.classes, extractor.hash(), arguments->out);
    }
  });
}

}  // namespace agon::cli
