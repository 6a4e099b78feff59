// agon sample: generates images or 2D points with a trained generator.
#include <CLI/CLI.hpp>
#include <charconv>
#include <chrono>
#include <cmath>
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

constexpr int64_t kMaxGridImages = 10000;
constexpr int64_t kMaxSamples = 10'000'000;

/// Returns the label of each sample: cycling through the classes, constant, or drawn from a dataset's labels.
std::vector<int32_t> labels_of(const SampleArguments& arguments, const GeneratorSpec& spec) {
  std::vector<int32_t> labels(arguments.count, 0);
  if (spec.classes == 0) {
    if (arguments.labels != "cycle" && !find_dataset(arguments.labels))
      fail(ErrorCode::kUsage, "--labels {} selects a class, but this generator is unconditional; remove --labels",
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
    const std::vector<int32_t> numbers = data.label_mapping(spec.class_names, spec.classes);
    if (numbers.empty())
      fail(ErrorCode::kUsage, "--labels is {}, which has {} classes, but the generator has {}", arguments.labels,
           data.classes() == spec.classes ? "other" : std::to_string(data.classes()),
           spec.class_names.empty() ? std::to_string(spec.classes) : format_list(spec.class_names));
    HostRandom random(arguments.seed, RandomStream::kSampling, kServerRandomId);
    for (int32_t& label : labels) label = numbers[data.labels()[random.randint(data.count())]];
    return labels;
  }
  if (wanted < 0 || wanted >= spec.classes)
    fail(ErrorCode::kUsage, "--labels is {}, expected cycle, a class from 0 to {}, or a dataset with the same classes",
         arguments.labels, spec.classes - 1);
  std::fill(labels.begin(), labels.end(), wanted);
  return labels;
}

/// Generates 2D points, [count, 2].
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

/// Converts NHWC to NCHW, the layout of packed datasets.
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

/// Replicates the channel of grayscale images, for tools that accept only RGB.
std::vector<uint8_t> to_rgb(const std::vector<uint8_t>& images, const Shape& shape) {
  if (shape.channels != 1) return images;
  std::vector<uint8_t> color;
  color.reserve(3 * images.size());
  for (const uint8_t gray : images) color.insert(color.end(), 3, gray);
  return color;
}

/// Writes one PNG per image, for clean-fid, pytorch-fid and torch-fidelity. The files appear only when all are written.
void write_folder(const std::string& folder, const std::vector<uint8_t>& images, int64_t count, const Shape& shape) {
  AtomicFileGroup draft(folder);
  auto last_progress = std::chrono::steady_clock::now();
  for (int64_t i = 0; i < count; ++i) {
    draft.write(fmt::format("{:07}.png", i),
                encode_png(images.data() + i * shape.size(), shape.height, shape.width, shape.channels));
    if (const auto now = std::chrono::steady_clock::now(); now - last_progress > std::chrono::seconds(5)) {
      print_stderr("agon: {} of {} images\n", format_count(i + 1), format_count(count));
      last_progress = now;
    }
  }
  draft.commit();
}

void sample(const SampleArguments& arguments) {
  const std::string extension =
      arguments.out.ends_with('/') ? "/" : std::filesystem::path(arguments.out).extension().string();
  if (extension != ".png" && extension != ".safetensors" && extension != ".npz" && extension != "/")
    fail(ErrorCode::kUsage,
         "--out is {}, expected a name that ends in .png, .safetensors, .npz or, for a folder of images, /",
         arguments.out);
  if (arguments.count < 1 || arguments.count > kMaxSamples)
    fail(ErrorCode::kUsage, "--count is {}, expected 1 to {}", arguments.count, format_count(kMaxSamples));
  if (extension == ".safetensors") check_no_test_split(arguments.out, "a set of samples");
  if (extension == "/" && std::filesystem::is_directory(arguments.out) && has_images(arguments.out))
    fail(ErrorCode::kUsage, "{} already contains images, which would be mixed with the new ones; choose another folder",
         arguments.out);
  check_not_overwriting(arguments.out, generator_file(arguments.source));
  Generator generator = open_generator(open_device(arguments.device), arguments.source);
  const GeneratorSpec& spec = generator.spec();
  const bool is_2d = spec.sample.flat() && spec.sample.channels == 2;
  if (extension == ".png" && !is_2d && arguments.count > kMaxGridImages)
    fail(ErrorCode::kUsage, "--count is {}, but a PNG grid holds at most {} images; write a .safetensors file instead",
         arguments.count, format_count(kMaxGridImages));
  const std::vector<int32_t> labels = labels_of(arguments, spec);

  DatasetContents contents{.name = "samples of " + arguments.source, .count = arguments.count};
  contents.channels = spec.sample.channels;
  contents.height = spec.sample.height;
  contents.width = spec.sample.width;
  contents.class_names = spec.class_names;
  if (spec.classes > 0) contents.labels = labels;
  if (is_2d) {
    if (extension == ".npz" || extension == "/")
      fail(ErrorCode::kUsage, "--out is {}, but this generator outputs 2D points; expected .png or .safetensors",
           arguments.out);
    const std::vector<float> points = points_of(generator, labels, arguments.seed);
    if (extension == ".png") return write_png(arguments.out, scatter_plot(points, Dataset()));
    contents.floats = points.data();
    return write_packed(arguments.out, Dataset(std::move(contents)), "generated");
  }
  const std::vector<uint8_t> images = generator.images(labels, arguments.seed, RandomStream::kSampling, 0);
  if (extension == ".png") {
    // Each column shows one class, and the classes repeat until the grid is nearly square.
    const int64_t cycle = arguments.labels == "cycle" && spec.classes > 1 ? std::min<int64_t>(spec.classes, 50) : 0;
    const int64_t columns =
        cycle == 0 ? 0 : cycle * std::max<int64_t>(1, std::llround(std::sqrt(arguments.count) / cycle));
    return write_png(arguments.out, make_grid(images.data(), arguments.count, spec.sample.height, spec.sample.width,
                                              spec.sample.channels, {.columns = columns}));
  }
  if (!is_drawable(spec.sample.channels) && extension != ".safetensors")
    fail(ErrorCode::kUsage, "--out is {}, but this generator's images have {} channels; expected .safetensors",
         arguments.out, spec.sample.channels);
  if (extension == "/") return write_folder(arguments.out, images, arguments.count, spec.sample);
  if (extension == ".npz")
    return write_npz(
        arguments.out, "arr_0", to_rgb(images, spec.sample),
        {arguments.count, spec.sample.height, spec.sample.width, std::max<int64_t>(3, spec.sample.channels)});
  const std::vector<uint8_t> planar = channels_first(images, spec.sample);
  contents.images = planar.data();
  write_packed(arguments.out, Dataset(std::move(contents)), "generated");
}

}  // namespace

void add_sample(CLI::App& program) {
  const auto arguments = std::make_shared<SampleArguments>();
  CLI::App* command = program.add_subcommand("sample", "Generate samples with a trained generator");
  command->add_option("RUN|CHECKPOINT", arguments->source, "A run folder, a checkpoint in one, or a generator file")
      ->required();
  command->add_option("--count", arguments->count, "Number of samples")->type_name("N")->required();
  command
      ->add_option("--labels", arguments->labels,
                   "Class labels: cycle through all classes (default), use one class by index or name, or follow the "
                   "class distribution of a dataset")
      ->type_name("cycle|K|DATA");
  command
      ->add_option(
          "--out", arguments->out,
          "Output: an image grid (.png), a packed dataset (.safetensors), a NumPy array (.npz), or a folder of PNG "
          "files (a path that ends in /)")
      ->type_name("PATH")
      ->check(check_writable)
      ->required();
  add_seed_option(*command, arguments->seed, "Seed of the latent vectors (default: 1)");
  add_plugin_option(*command);
  command->add_option("--device", arguments->device, "Device: auto (default), cpu, cuda or cuda:K")
      ->type_name("DEVICE");
  command->footer(
      "A packed dataset can be used with --data. A folder can be read by clean-fid or torch-fidelity.\n"
      "Examples:\n"
      "  agon sample runs/md-gan-mnist-mlp-1 --count 100 --out digits.png\n"
      "  agon sample runs/md-gan-mnist-mlp-1 --count 60000 --out fake.safetensors\n"
      "  agon sample runs/md-gan-mnist-mlp-1 --count 50000 --out fake/ --labels mnist/");
  command->callback([arguments] { sample(*arguments); });
}

}  // namespace agon::cli
