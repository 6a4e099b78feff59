// agon data: converts, inspects, generates and partitions datasets.
#include <CLI/CLI.hpp>
#include <filesystem>
#include <memory>
#include <utility>

#include "algorithms/metrics/inception.h"
#include "datasets/commands.h"
#include "datasets/packed.h"
#include "engine/text.h"
#include "kernels/error.h"
#include "tools/app/outputs.h"
#include "tools/app/sources.h"
#include "tools/cli/commands.h"
#include "tools/cli/options.h"

namespace agon::cli {
namespace {

constexpr const char* kPatternHelp =
    "Path patterns begin inside the folder or archive, and may leave out the suffix:\n"
    "  *  **                any text in a name; any number of folders\n"
    "  {class} {site}       the image's class; its site\n"
    "  {split}              train, val, test or the like; list other names, training first: {split=a,b}\n"
    "  {group}              its patient or video, which stays on one side of the held-out split\n"
    "  {id}                 what an image has in common with its mask or condition\n"
    "  {channel}            what differs between the files of its channels\n"
    "  {class=a,b} {id:d}   only these values; only a number\n"
    "  a/*|b/*|!*_copy      any of several patterns, but none with a !\n";

void print_files(const std::vector<std::string>& files) {
  for (const std::string& file : files) print_stdout("wrote {}\n", file);
}

/// Checks that the packed dataset `destination` and its test split may be written. Keep the result until then.
std::vector<OutputCheck> check_destination(const std::string& destination, const std::string& source = "") {
  if (!destination.ends_with(".safetensors")) return {};  // The writer reports a wrong suffix.
  const std::vector<std::string> inputs = {std::filesystem::is_directory(source) ? "" : source};
  return {check_may_replace(destination, terminal(), inputs, Packed::kDataset),
          check_may_replace(test_sibling(destination), terminal(), inputs, Packed::kTestSplit)};
}

/// Checks the files in `folder` that a split of `source` could replace: worker-*, or with `has_sites` any file.
void check_split_folder(const std::string& folder, const std::string& source, bool has_sites) {
  std::error_code missing;
  for (const auto& file : std::filesystem::directory_iterator(folder, missing))
    if (has_sites || file.path().filename().string().starts_with("worker-")) check_destination(file.path(), source);
}

/// Throws Error(kUsage) if the table `path` exists and is not empty, unless --force is given.
void check_index_is_new(const std::string& path) {
  std::error_code error;
  if (!terminal().force && std::filesystem::file_size(path, error) > 0 && !error)
    fail(ErrorCode::kUsage, "{} exists, and may hold corrections; choose another path, or pass --force to replace it",
         path);
}

void add_convert(CLI::App& data) {
  struct Arguments {
    std::string kind, source, destination;
    std::vector<std::string> assignments;
  };
  const auto arguments = std::make_shared<Arguments>();
  std::string kinds;
  for (const Reader& reader : readers()) kinds += fmt::format("  {:<12}{}\n", reader.kind, reader.expects);
  CLI::App* command = data.add_subcommand("convert", "Convert a dataset to one memory-mapped .safetensors file");
  command->add_option("KIND", arguments->kind, "Format of the source, listed below; detected if left out");
  command->add_option("SRC", arguments->source, "Source file or folder");
  command->add_option("DST", arguments->destination,
                      "Output file NAME.safetensors; a test split goes to NAME-test.safetensors");
  add_read_options(*command, arguments->assignments);
  kinds += fmt::format("  {:<12}{}\n", "inception",
                       "pytorch-fid's Inception-v3 weights as .safetensors; use DST with --extractor");
  add_force_flag(*command);
  command->footer(
      "Kinds:\n" + kinds + kPatternHelp +
      "Examples:\n"
      "  agon data convert photos/ photos.safetensors --size 48x64 --resize pad --skip-bad\n"
      "  agon data convert pacs/ pacs.safetensors --images '{site}/{class}/*'\n"
      "  agon data convert gopro/ gopro.safetensors --images '{split}/sharp/{id}' --conditions '{split}/blur/{id}'\n"
      "  agon data convert ct-scans/ ct.safetensors --size 128 --window -1000:400\n"
      "  agon data convert celeba img_align_celeba/ celeba.safetensors --size 64");
  command->callback([arguments] {
    std::string kind = arguments->kind;
    std::string source = arguments->source;
    std::string destination = arguments->destination;
    if (destination.empty()) {  // KIND was left out, so the parser has stored SRC and DST one position early.
      destination = source;
      source = kind;
      kind.clear();
    }
    if (!destination.ends_with(".safetensors"))
      fail(ErrorCode::kUsage, "agon data convert expects [KIND] SRC DST, where DST ends in .safetensors; got {}",
           destination.empty() ? "no DST" : destination);
    check_writable(destination);
    const ReadOptions options = data_options(arguments->assignments);
    if (kind != "inception") {
      const std::vector<OutputCheck> checks = check_destination(destination, source);
      return print_files(convert(kind, source, destination, options));
    }
    if (!arguments->assignments.empty())
      fail(ErrorCode::kUsage, "flags such as --size apply to datasets, not to inception; remove them");
    const OutputCheck check = check_may_replace(destination, terminal(), {source}, Packed::kExtractor);
    convert_inception(source, destination);
    print_files({destination});
  });
}

void add_index(CLI::App& data) {
  struct Arguments {
    std::string source, out;
    std::vector<std::string> assignments;
  };
  const auto arguments = std::make_shared<Arguments>();
  CLI::App* command =
      data.add_subcommand("index", "Write a table of a folder's images, to check, correct and pass as --data");
  command->add_option("FOLDER", arguments->source, "Folder, or zip or tar archive of images")->required();
  command->add_option("--out", arguments->out, "Output table, with a row for each image")
      ->type_name("FILE.csv")
      ->check(writable)
      ->required();
  add_read_options(*command, arguments->assignments, ReadFlags::kLayout);
  add_force_flag(*command);
  command->footer(
      kPatternHelp +
      std::string(
          "Example:\n  agon data index scans/ --images '{group}/*' --out index.csv\n  agon train --data index.csv"));
  command->callback([arguments] {
    if (!arguments->out.ends_with(".csv"))
      fail(ErrorCode::kUsage, "--out is {}, expected a name that ends in .csv", arguments->out);
    const OutputCheck check(arguments->out, [&] { check_index_is_new(arguments->out); });
    print_stdout("{}", write_index(arguments->source, arguments->out, data_options(arguments->assignments)));
  });
}

/// Returns the options of a command that only shows data, and so helps to settle doubts about them.
ReadOptions options_to_inspect(const std::vector<std::string>& assignments) {
  ReadOptions options = data_options(assignments);
  options.accepted = AcceptedDoubts::all();
  return options;
}

void add_data_info(CLI::App& data) {
  struct Arguments {
    std::string source;
    std::vector<std::string> assignments;
  };
  const auto arguments = std::make_shared<Arguments>();
  CLI::App* command = data.add_subcommand("info", "Describe a dataset, and check it for duplicates and blank images");
  command->add_option("DATA", arguments->source, "Dataset file or folder, or a built-in dataset: strokes, ring, grid")
      ->required();
  add_read_options(*command, arguments->assignments);
  command->callback([arguments] {
    std::vector<SkippedFile> skipped;
    ReadOptions options = options_to_inspect(arguments->assignments);
    options.on_read = [&](const RawSource& source) { skipped = source.skipped; };
    print_stdout("{}", describe(open_dataset(arguments->source, options)));
    for (const SkippedFile& file : skipped) print_stdout("left out {} ({})\n", file.name, file.reason);
  });
}

/// Writes the preview of the dataset `name` to `path`, and returns its overview() and what it leaves out.
std::string write_preview(const std::string& name, const ReadOptions& options, const std::string& path) {
  const auto note = [](int64_t classes) {
    return classes > kMaxPreviewClasses ? fmt::format("\nthe grid shows the first {} classes", kMaxPreviewClasses) : "";
  };
  const bool needs_all_images = options.hold_out == true;  // They decide which ones are held out.
  if (const std::optional<RawSource> raw = needs_all_images ? std::nullopt : open_undecoded(name, options)) {
    preview(raw->train, path);
    return overview(raw->train, raw->test) + note(raw->train.schema().classes);
  }
  const DataSource source = open_dataset(name, options);
  preview(source.train, path);
  return overview(source) + note(source.train.classes());
}

void add_preview(CLI::App& data) {
  struct Arguments {
    std::string source, out;
    std::vector<std::string> assignments;
  };
  const auto arguments = std::make_shared<Arguments>();
  CLI::App* command =
      data.add_subcommand("preview", "Write a PNG with one row of images per class, with masks and pairs");
  command->add_option("DATA", arguments->source, "Dataset file or folder, or a built-in dataset: strokes, ring, grid")
      ->required();
  command->add_option("OUT,--out", arguments->out, "Output PNG file")->type_name("FILE")->check(writable)->required();
  add_read_options(*command, arguments->assignments);
  add_force_flag(*command);
  command->callback([arguments] {
    const OutputCheck check = check_may_replace(arguments->out, terminal(), {arguments->source});
    const std::string text =
        write_preview(arguments->source, options_to_inspect(arguments->assignments), arguments->out);
    print_stdout("{}\nwrote {}\n", text, arguments->out);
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
      ->check(writable)
      ->required();
  add_integer_option(*command, "--count", arguments->options.count, 1, "Number of training samples")->type_name("N");
  add_seed_option(*command, arguments->options.seed, "Random seed (default: 1)");
  add_force_flag(*command);
  command->footer("Example:\n  agon data synth strokes strokes.safetensors --count 60000");
  command->callback([arguments] {
    const std::vector<OutputCheck> checks = check_destination(arguments->destination);
    print_files(synth(arguments->name, arguments->destination, arguments->options));
  });
}

void add_split(CLI::App& data) {
  struct Arguments {
    std::string source, folder;
    int64_t workers = 10;
    PartitionOptions options{.seed = 1};
    bool preview = false;
    std::vector<std::string> assignments;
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
      ->add_option("--fraction", arguments->options.fraction,
                   "For diet: fraction of the dataset that each worker draws")
      ->type_name("F");
  add_seed_option(*command, arguments->options.seed, "Seed of the partition (default: 1); training uses run.seed");
  add_read_options(*command, arguments->assignments);
  add_force_flag(*command);
  command->footer(
      "Examples:\n"
      "  agon data split mnist/ shards/ --workers 3 --partition skew --skew 60\n"
      "  agon data split scans/ sites/ --labels scans.csv:diagnosis --site-column hospital\n"
      "  agon data split mnist/ --preview --workers 10 --partition dirichlet --alpha 0.1");
  command->callback([arguments, command] {
    const bool has_folder = !arguments->folder.empty();
    if (has_folder == arguments->preview)
      fail(ErrorCode::kUsage, "agon data split expects either a folder to write to or --preview, {}",
           arguments->preview ? "and got both" : "and got neither");
    const ReadOptions options = data_options(arguments->assignments);
    const OutputCheck check(arguments->folder, [&] {
      check_split_folder(arguments->folder, arguments->source, /*has_sites=*/!options.site_column.empty());
    });
    if (!options.site_column.empty()) {
      if (command->count("--workers") + command->count("--partition") > 0)
        fail(ErrorCode::kUsage, "--workers and --partition do not apply with --site-column or {{site}}; remove them");
      return print_stdout("{}", split_sites(require_data_path(arguments->source), arguments->folder, options));
    }
    const DataSource source = open_dataset(arguments->source, options);
    print_stdout("{}", split(source.train, arguments->folder, arguments->workers, arguments->options));
  });
}

void add_data(CLI::App& program) {
  CLI::App* data = program.add_subcommand("data", "Convert, inspect, generate and partition datasets");
  data->require_subcommand(1);
  add_convert(*data);
  add_index(*data);
  add_data_info(*data);
  add_preview(*data);
  add_synth(*data);
  add_split(*data);
}

const CommandRegistration kDataCommand("data", add_data);

}  // namespace
}  // namespace agon::cli
