// agon sample: images (or points) from a trained generator.
#include <CLI/CLI.hpp>
#include <charconv>
#include <chrono>
#include <filesystem>
#include <memory>

#include "algorithms/train/run_folder.h"
#include "datasets/formats/folder.h"
#include "datasets/formats/npz.h"
#include "datasets/formats/packed.h"
#include "datasets/image/image.h"
#include "datasets/image/scatter_plot.h"
#include "engine/io/files.h"
#include "engine/random.h"
#include "kernels/error.h"
#include "tools/agon/commands/commands.h"
#include "tools/agon/common/format.h"
#include "tools/agon/common/options.h"
#include "tools/agon/common/sources.h"

namespace agon::cli {
namespace {

struct SampleArguments {
  std::string source, labels = "cycle", out, device = "auto";
  int64_t count = 100;
  uint64_t seed = 1;
};

constexpr int64_t kMaxOnSheet = 10000;
constexpr int64_t kMaxSamples = 10'000'000;

/// The class of each sample: 0, 1, 2, ... in turns, always the same, or at random as in a dataset.
std::vector<int32_t> labels_of(const SampleArguments& arguments, const GeneratorSpec& spec) {
  std::vector<int32_t> labels(arguments.count, 0);
  if (spec.classes == 0) {
    if (arguments.labels != "cycle" && !find_dataset(arguments.labels))
      fail(ErrorCode::kUsage, "--labels {} asks for a class, but this generator was trained without classes",
           arguments.labels);
    return labels;
  }
  if (arguments.labels == "cycle") {
    for (size_t i = 0; i < labels.size(); ++i) labels[i] = static_cast<int32_t>(i % static_cast<size_t>(spec.classes));
    return labels;
  }
  int32_t wanted = -1;
  for (size_t i = 0; i < spec.class_names.size(); ++i)
    if (spec.class_names[i] == arguments.labels) wanted = static_cast<int32_t>(i);
  const char* end = arguments.labels.data() + arguments.labels.size();
  if (wanted < 0 && std::from_chars(arguments.labels.data(), end, wanted).ptr != end) wanted = -1;
  if (const std::optional<DataSource> source = wanted < 0 ? find_dataset(arguments.labels) : std::nullopt) {
    const Dataset& data = source->train;
    const std::vector<int32_t> numbers = data.numbers_among(spec.class_names, spec.classes);
    if (numbers.empty())
      fail(ErrorCode::kUsage, "--labels is {}, which has {} classes, but the generator has {}", arguments.labels,
           data.classes() == spec.classes ? "other" : std::to_string(data.classes()),
           spec.class_names.empty() ? std::to_string(spec.classes) : listed(spec.class_names));
    HostRandom random(arguments.seed, RandomStream::kSampling, kServerRandomId);
    for (int32_t& label : labels) label = numbers[data.labels()[random.below(data.count())]];
    return labels;
  }
  if (wanted < 0 || wanted >= spec.classes)
    fail(ErrorCode::kUsage, "--labels is {}, expected cycle, a class from 0 to {}, or data with as many classes",
         arguments.labels, spec.classes - 1);
  std::fill(labels.begin(), labels.end(), wanted);
  return labels;
}

/// Points [count, 2] of a generator for the plane.
std::vector<float> points_of(Generator& generator, const std::vector<int32_t>& labels, uint64_t seed) {
  constexpr size_t kChunk = 4096;
  std::vector<float> points;
  for (size_t begin = 0; begin < labels.size(); begin += kChunk) {
    const std::vector<int32_t> chunk(
        labels.begin() + static_cast<std::ptrdiff_t>(begin),
        labels.begin() + static_cast<std::ptrdiff_t>(std::min(labels.size(), begin + kChunk)));
    const Tensor x = generator.sample(chunk, seed, RandomStream::kSampling, 0, static_cast<int64_t>(begin));
    const size_t old = points.size();
    points.resize(old + static_cast<size_t>(x.size_per_replica()));
    generator.device().download(points.data() + old, x.data, (points.size() - old) * sizeof(float));
  }
  return points;
}

/// [count, H, W, C] -> [count, C, H, W], the order of packed datasets.
std::vector<uint8_t> channels_first(const std::vector<uint8_t>& images, const Shape& shape) {
  if (shape.channels == 1) return images;
  std::vector<uint8_t> planar(images.size());
  const auto pixels = static_cast<size_t>(shape.height * shape.width), channels = static_cast<size_t>(shape.channels);
  for (size_t i = 0; i < images.size(); ++i) {
    const size_t image = i / (pixels * channels), pixel = i / channels % pixels, channel = i % channels;
    planar[(image * channels + channel) * pixels + pixel] = images[i];
  }
  return planar;
}

/// Color images for tools that know no gray ones.
std::vector<uint8_t> in_color(const std::vector<uint8_t>& images, const Shape& shape) {
  if (shape.channels == 3) return images;
  std::vector<uint8_t> color;
  color.reserve(3 * images.size());
  for (const uint8_t gray : images) color.insert(color.end(), 3, gray);
  return color;
}

/// One PNG for each image, as clean-fid, pytorch-fid and torch-fidelity read them. They appear together.
void write_folder(const std::string& folder, const std::vector<uint8_t>& images, int64_t count, const Shape& shape) {
  FolderDraft draft(folder);
  auto told = std::chrono::steady_clock::now();
  for (int64_t i = 0; i < count; ++i) {
    draft.write(fmt::format("{:07}.png", i),
                png_of(images.data() + i * shape.size(), shape.height, shape.width, shape.channels));
    if (const auto now = std::chrono::steady_clock::now(); now - told > std::chrono::seconds(5))
      print_stderr("agon: {} of {} images\n", format_count(i + 1), format_count(count)), told = now;
  }
  draft.commit();
}

void sample(const SampleArguments& arguments) {
  const std::string ending =
      arguments.out.ends_with('/') ? "/" : std::filesystem::path(arguments.out).extension().string();
  if (ending != ".png" && ending != ".safetensors" && ending != ".npz" && ending != "/")
    fail(ErrorCode::kUsage,
         "--out is {}, expected a name that ends in .png, .safetensors, .npz or, for a folder of images, /",
         arguments.out);
  if (arguments.count < 1 || arguments.count > kMaxSamples)
    fail(ErrorCode::kUsage, "--count is {}, expected 1 to {}", arguments.count, format_count(kMaxSamples));
  if (ending == ".safetensors") check_no_test_split(arguments.out, "a set of samples");
  if (ending == "/" && std::filesystem::is_directory(arguments.out) && !images_in(arguments.out).empty())
    fail(ErrorCode::kUsage, "{} holds images already, among which the new ones would be lost; give another folder",
         arguments.out);
  check_not_overwriting(arguments.out, generator_file(arguments.source));
  Generator generator = open_generator(open_device(arguments.device), arguments.source);
  const GeneratorSpec& spec = generator.spec();
  const bool plane = spec.sample.flat() && spec.sample.channels == 2;
  if (ending == ".png" && !plane && arguments.count > kMaxOnSheet)
    fail(ErrorCode::kUsage, "--count is {}, but a PNG holds at most {}; write a .safetensors file", arguments.count,
         format_count(kMaxOnSheet));
  const std::vector<int32_t> labels = labels_of(arguments, spec);

  DatasetContents contents{.name = "samples of " + arguments.source, .count = arguments.count};
  contents.channels = spec.sample.channels, contents.height = spec.sample.height, contents.width = spec.sample.width;
  contents.class_names = spec.class_names;
  if (spec.classes > 0) contents.labels = labels;
  if (plane) {
    if (ending == ".npz" || ending == "/")
      fail(ErrorCode::kUsage, "--out is {}, but this generator makes points; expected .png or .safetensors",
           arguments.out);
    const std::vector<float> points = points_of(generator, labels, arguments.seed);
    if (ending == ".png") return write_png(arguments.out, scatter(points, Dataset()));
    contents.points = points.data();
    return write_packed(arguments.out, Dataset(std::move(contents)), "generated");
  }
  const std::vector<uint8_t> images = generator.images(labels, arguments.seed, RandomStream::kSampling, 0);
  if (ending == ".png") {
    const int64_t columns = arguments.labels == "cycle" && spec.classes > 1 ? std::min<int64_t>(spec.classes, 50) : 0;
    return write_png(arguments.out, make_grid(images.data(), arguments.count, spec.sample.height, spec.sample.width,
                                              spec.sample.channels, {.columns = columns}));
  }
  if (spec.sample.channels != 1 && spec.sample.channels != 3 && ending != ".safetensors")
    fail(ErrorCode::kUsage, "--out is {}, but this generator's images have {} channels; expected .safetensors",
         arguments.out, spec.sample.channels);
  if (ending == "/") return write_folder(arguments.out, images, arguments.count, spec.sample);
  if (ending == ".npz")
    return write_npz(arguments.out, "arr_0", in_color(images, spec.sample),
                     {arguments.count, spec.sample.height, spec.sample.width, 3});
  const std::vector<uint8_t> planar = channels_first(images, spec.sample);
  contents.images = planar.data();
  write_packed(arguments.out, Dataset(std::move(contents)), "generated");
}

}  // namespace

void add_sample(CLI::App& program) {
  const auto arguments = std::make_shared<SampleArguments>();
  CLI::App* command = program.add_subcommand("sample", "Generates images with a trained generator");
  command->add_option("RUN|CHECKPOINT", arguments->source, "A run folder, a checkpoint in one, or a generator file")
      ->required();
  command->add_option("--count", arguments->count, "How many")->type_name("N")->required();
  command
      ->add_option("--labels", arguments->labels,
                   "cycle through the classes (default), one class by number or name, or data: the classes are as "
                   "frequent as there")
      ->type_name("cycle|K|DATA");
  command
      ->add_option(
          "--out", arguments->out,
          "A contact sheet (.png), a packed dataset (.safetensors), or for other programs an array (.npz) or a "
          "folder of images (a name that ends in /)")
      ->check(check_writable)
      ->required();
  add_seed_option(*command, arguments->seed, "Of the noise");
  add_plugin_option(*command);
  command->add_option("--device", arguments->device, "auto, cpu, cuda or cuda:K")->type_name("DEVICE");
  command->footer(
      "Examples:\n"
      "  agon sample runs/md-gan-mnist-mlp-1 --count 100 --out digits.png\n"
      "  agon sample runs/md-gan-mnist-mlp-1 --count 60000 --out fake.safetensors   a dataset, as `agon data` makes "
      "them\n"
      "  agon sample runs/md-gan-mnist-mlp-1 --count 50000 --out fake/ --labels mnist/   a PNG each, for clean-fid or "
      "torch-fidelity");
  command->callback([arguments] { sample(*arguments); });
}

}  // namespace agon::cli
