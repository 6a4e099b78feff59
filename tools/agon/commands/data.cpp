// agon data: converts, inspects, generates and partitions datasets.
#include <CLI/CLI.hpp>
#include <memory>

#include "algorithms/metrics/inception.h"
#include "datasets/commands.h"
#include "engine/text.h"
#include "kernels/error.h"
#include "tools/agon/commands/commands.h"
#include "tools/agon/common/options.h"
#include "tools/agon/common/sources.h"

namespace agon::cli {
namespace {

void print_files(const std::vector<std::string>& files) {
  for (const std::string& file : files) fmt::print("wrote {}\n", file);
}

const Dataset& chosen_split(const DataSource& source, const std::string& name) {
  if (name == "train") return source.train;
  if (name != "test") fail(ErrorCode::kUsage, "--split is {}, expected train or test", name);
  if (!source.test) fail(ErrorCode::kData, "this dataset has no test split; use --split train");
  return *source.test;
}

void add_convert(CLI::App& data) {
  struct Arguments {
    std::string kind, source, destination;
    ReadOptions options;
  };
  const auto arguments = std::make_shared<Arguments>();
  std::string kinds;
  for (const Reader& reader : readers()) kinds += fmt::format("  {:<12}{}\n", reader.kind, reader.expects);
  CLI::App* command = data.add_subcommand("convert", "Convert a dataset to one memory-mapped .safetensors file");
  command->add_option("KIND", arguments->kind, "Format of the source, listed below")->required();
  command->add_option("SRC", arguments->source, "Source file or folder")->required();
  command
      ->add_option("DST", arguments->destination,
                   "Output file NAME.safetensors; a test split goes to NAME-test.safetensors")
      ->check(check_writable)
      ->required();
  add_integer_option(*command, "--size", arguments->options.size, 1,
                     "Center-crop the images and resize them to this side length",
                     /*max=*/4096)
      ->type_name("PIXELS");
  command
      ->add_option("--channels", arguments->options.channels,
                   "1 for grayscale, 3 for RGB (default: RGB if any image is in color)")
      ->check(CLI::IsMember({1, 3}))
      ->type_name("1|3");
  command->add_option("--attributes", arguments->options.attributes, "For celeba: path of list_attr_celeba.txt")
      ->type_name("FILE");
  command->add_option("--attribute", arguments->options.attribute, "For celeba: attribute to use as the label")
      ->type_name("NAME");
  kinds += fmt::format("  {:<12}{}\n", "inception",
                       "pytorch-fid's Inception-v3 weights as .safetensors; use DST with --extractor");
  command->footer("Kinds:\n" + kinds +
                  "Examples:\n"
                  "  agon data convert mnist mnist/ mnist.safetensors\n"
                  "  agon data convert celeba img_align_celeba/ celeba.safetensors --size 64");
  command->callback([arguments] {
    if (arguments->kind == "inception") {
      const ReadOptions& options = arguments->options;
      if (options.size + options.channels != 0 || !(options.attribute + options.attributes).empty())
        fail(ErrorCode::kUsage,
             "--size, --channels, --attribute and --attributes apply to datasets, not to inception; remove them");
      convert_inception(arguments->source, arguments->destination);
      return print_files({arguments->destination});
    }
    print_files(convert(arguments->kind, arguments->source, arguments->destination, arguments->options));
  });
}

void add_info_and_preview(CLI::App& data) {
  const auto source = std::make_shared<std::string>();
  CLI::App* info = data.add_subcommand("info", "Print the size, classes and checksum of a dataset");
  info->add_option("DATA", *source, "Dataset file or folder, or a built-in dataset: strokes, ring, grid")->required();
  info->callback([source] { fmt::print("{}", describe(open_dataset(*source))); });

  struct Arguments {
    std::string source, out, split = "train";
    int64_t per_class = 16;
  };
  const auto arguments = std::make_shared<Arguments>();
  CLI::App* command = data.add_subcommand("preview", "Write a PNG with one row of images per class");
  command->add_option("DATA", arguments->source, "Dataset file or folder, or a built-in dataset: strokes, ring, grid")
      ->required();
  command->add_option("OUT,--out", arguments->out, "Output PNG file")
      ->type_name("FILE")
      ->check(check_writable)
      ->required();
  command->add_option("--split", arguments->split, "Split to show: train (default) or test")->type_name("SPLIT");
  add_integer_option(*command, "--per-class", arguments->per_class, 1, "Number of images per class (default: 16)")
      ->type_name("N");
  command->callback([arguments] {
    preview(chosen_split(open_dataset(arguments->source), arguments->split), arguments->out, arguments->per_class);
  });
}

void add_synth(CLI::App& data) {
  struct Arguments {
    std::string name, destination;
    SyntheticOptions options{.seed = 1};
  };
  const auto arguments = std::make_shared<Arguments>();
  CLI::App* command = data.add_subcommand("synth", "Write a built-in synthetic dataset to a file");
  command->add_option("NAME", arguments->name, "Dataset: " + format_list(synthetic_names(), "or"))->required();
  command->add_option("DST,--out", arguments->destination, "Output file (.safetensors)")
      ->type_name("FILE")
      ->check(check_writable)
      ->required();
  add_integer_option(*command, "--count", arguments->options.count, 1, "Number of training samples")->type_name("N");
  add_integer_option(*command, "--test-count", arguments->options.test_count, 1, "Number of test samples")
      ->type_name("N");
  add_seed_option(*command, arguments->options.seed, "Random seed (default: 1)");
  command->footer("Example:\n  agon data synth strokes strokes.safetensors --count 60000");
  command->callback([arguments] { print_files(synth(arguments->name, arguments->destination, arguments->options)); });
}

void add_split(CLI::App& data) {
  struct Arguments {
    std::string source, folder;
    int64_t workers = 10;
    PartitionOptions options{.seed = 1};
    bool preview = false;
  };
  const auto arguments = std::make_shared<Arguments>();
  CLI::App* command =
      data.add_subcommand("split", "Partition the training data (IID or non-IID) into one file per worker");
  command->add_option("DATA", arguments->source, "Dataset file or folder, or a built-in dataset: strokes, ring, grid")
      ->required();
  command
      ->add_option("FOLDER,--out", arguments->folder,
                   "Output folder for worker-0.safetensors, worker-1.safetensors, ...")
      ->type_name("DIR");
  command->add_flag("--preview", arguments->preview, "Print each worker's class counts without writing files");
  add_integer_option(*command, "--workers", arguments->workers, 1, "Number of workers (default: 10)")->type_name("N");
  command
      ->add_option("--partition", arguments->options.kind, "Partition scheme: " + format_list(partition_kinds(), "or"))
      ->type_name("KIND");
  command
      ->add_option("--skew", arguments->options.skew, "For skew: from 0 (balanced) to 100 (each class at one worker)")
      ->type_name("PERCENT");
  command
      ->add_option("--alpha", arguments->options.alpha,
                   "For dirichlet and quantity: Dirichlet concentration; smaller is more uneven")
      ->type_name("ALPHA");
  command
      ->add_option("--smallest-shard", arguments->options.smallest_shard,
                   "For dirichlet and quantity: minimum number of samples per worker")
      ->type_name("N");
  command
      ->add_option("--shards-per-worker", arguments->options.shards_per_worker,
                   "For shards: number of label-sorted shards per worker")
      ->type_name("N");
  command
      ->add_option("--fraction", arguments->options.fraction,
                   "For diet: fraction of the dataset that each worker draws")
      ->type_name("F");
  add_seed_option(*command, arguments->options.seed, "Seed of the partition (default: 1); training uses run.seed");
  command->footer(
      "Examples:\n"
      "  agon data split mnist/ shards/ --workers 3 --partition skew --skew 60\n"
      "  agon data split mnist/ --preview --workers 10 --partition dirichlet --alpha 0.1");
  command->callback([arguments] {
    if (arguments->folder.empty() != arguments->preview)
      fail(ErrorCode::kUsage, "agon data split expects either a folder to write to or --preview, {}",
           arguments->preview ? "and got both" : "and got neither");
    fmt::print("{}",
               split(open_dataset(arguments->source).train, arguments->folder, arguments->workers, arguments->options));
  });
}

}  // namespace

void add_data(CLI::App& program) {
  CLI::App* data = program.add_subcommand("data", "Convert, inspect, generate and partition datasets");
  data->require_subcommand(1);
  add_convert(*data);
  add_info_and_preview(*data);
  add_synth(*data);
  add_split(*data);
}

}  // namespace agon::cli
