#include "tools/sample/sample.h"

#include <fmt/ranges.h>

#include <charconv>
#include <chrono>
#include <cmath>
#include <filesystem>
#include <memory>
#include <set>

#include "algorithms/train/run_files.h"
#include "algorithms/train/run_folder.h"
#include "datasets/class_names.h"
#include "datasets/convert/convert.h"
#include "datasets/float_samples.h"
#include "datasets/io/room.h"
#include "datasets/masks.h"
#include "datasets/name_list.h"
#include "datasets/parallel.h"
#include "engine/autograd/inference.h"
#include "engine/autograd/tape.h"
#include "engine/io/files.h"
#include "engine/io/safetensors.h"
#include "engine/nn/graph/executor.h"
#include "engine/nn/graph/model_file.h"
#include "engine/nn/graph/model_limits.h"
#include "engine/random.h"
#include "engine/text.h"
#include "kernels/available_cores.h"
#include "kernels/error.h"
#include "kernels/runtime/home_folder.h"
#include "tools/app/errors.h"
#include "tools/app/format.h"
#include "tools/app/outputs.h"
#include "tools/app/sample_files.h"
#include "tools/app/shared_text.h"
#include "tools/app/sources.h"
#include "tools/sample/conditions.h"
#include "tools/sample/latents.h"
#include "tools/sample/output/rasters.h"
#include "tools/sample/sample_output.h"

namespace agon::app {
namespace {

constexpr int64_t kMaxSamples = 10'000'000;
constexpr int64_t kAttemptsOnRequest = 64;  // see Generator::set_attempts()

bool asks_for_classes(const SampleArguments& arguments) { return arguments.labels != std::vector<std::string>{""}; }

/// Counts the samples that the teacher has assigned to other classes than the wanted ones.
class Rejections {
 public:
  explicit Rejections(const SamplingSpec& spec)
      : names_(names_of_classes(spec)), by_masks_(spec.has_teacher && spec.has_foreground_classes()) {}

  /// Counts `samples`, which should have the `wanted` classes.
  void add(const std::vector<int32_t>& wanted, const Dataset& samples) {
    const Annotations& annotations = samples.annotations();
    const size_t area = samples.height() * samples.width();
    const auto is_rejected = [&](size_t i) {
      if (!by_masks_) return samples.labels()[i] != wanted[i];
      return foreground_class(std::span(*annotations.masks).subspan(i * area, area), annotations.mask_values) !=
             samples.class_name(wanted[i]);
    };
    samples_ += samples.count();
    for (size_t i = 0; i < samples.labels().size(); ++i) {
      if (!is_rejected(i)) continue;
      ++by_class_[wanted[i]];
      ++total_;
    }
  }

  /// Warns of the rejected samples. If the user chose the classes with --labels, one suffices; otherwise more than 5%
  /// must be affected.
  void warn(const SampleArguments& arguments, const Frontend& frontend) const {
    const bool shifts_frequencies = total_ > samples_ / 20 && !arguments.interpolate;
    const bool warns = asks_for_classes(arguments) ? total_ > 0 : shifts_frequencies;
    if (!warns) return;
    const auto [worst, count] =
        *std::ranges::max_element(by_class_, {}, [](const auto& entry) { return entry.second; });
    frontend.print(
        "agon: warning: the teacher did not accept {} of {} samples as their class, such as {} of \"{}\", so they have "
        "the {} that it sees; train longer or with more images of that class{}\n",
        format_count(total_), format_count(samples_), format_count(count), names_[worst], by_masks_ ? "mask" : "class",
        by_masks_ ? "" : ", or pass --no-teacher");
  }

 private:
  std::vector<std::string> names_;
  // If classes follow from masks, compare those, because the teacher may draw a mask whose class has no label.
  bool by_masks_;
  std::map<int32_t, int64_t> by_class_;  // by wanted class
  int64_t total_ = 0;
  int64_t samples_ = 0;
};

/// Tells the user every few seconds how many of `count` samples are done.
class SampleProgress {
 public:
  SampleProgress(int64_t count, const Frontend& frontend) : count_(count), frontend_(frontend) {}

  void report(int64_t done) {
    const auto now = std::chrono::steady_clock::now();
    if (now - last_ <= std::chrono::seconds(5)) return;
    frontend_.print("agon: {} of {} samples\n", format_count(done), format_count(count_));
    last_ = now;
  }

 private:
  int64_t count_;
  const Frontend& frontend_;
  std::chrono::steady_clock::time_point last_ = std::chrono::steady_clock::now();
};

/// Returns the index of `name` in `names`. Without an exact match, accepts a unique match of the name_key().
std::optional<int32_t> index_of_name(const std::string& name, const std::vector<std::string>& names) {
  if (name.empty()) return std::nullopt;
  if (const auto found = std::ranges::find(names, utf8_text(normalized_name(name))); found != names.end())
    return static_cast<int32_t>(found - names.begin());
  const std::string key = name_key(name);
  if (std::ranges::count(names, key, name_key) != 1) return std::nullopt;
  return static_cast<int32_t>(std::ranges::find(names, key, name_key) - names.begin());
}

/// Returns `text` as an index, or nullopt unless all of it is a non-negative integer.
std::optional<int32_t> parse_class_index(const std::string& text) {
  int32_t index = 0;
  const char* end = text.data() + text.size();
  const std::from_chars_result parsed = std::from_chars(text.data(), end, index);
  if (parsed.ec != std::errc() || parsed.ptr != end || index < 0) return std::nullopt;
  return index;
}

void check_sample_count(int64_t count) {
  if (count < 1 || count > kMaxSamples)
    fail(ErrorCode::kUsage, "--count is {}, expected 1 to {}", count, format_count(kMaxSamples));
}

/// Draws `count` of the generator's labels from the class distribution of `data`, which --labels calls `name`.
std::vector<int32_t> labels_like_dataset(const Dataset& data, const std::string& name, int64_t count, uint64_t seed,
                                         const SamplingSpec& spec) {
  const std::vector<int32_t> to_generator_label = data.label_mapping(spec.class_names, spec.classes);
  if (to_generator_label.empty())
    fail(ErrorCode::kUsage, "--labels is {}, which has {} classes, but the generator has {}", name,
         data.classes() == spec.classes ? "other" : std::to_string(data.classes()),
         spec.class_names.empty() ? std::to_string(spec.classes) : format_list(spec.class_names));
  HostRandom random(seed, RandomStream::kSampling, kServerRandomId);
  std::vector<int32_t> labels(count);
  for (int32_t& label : labels) label = to_generator_label[data.labels()[random.randint(data.count())]];
  return labels;
}

/// Returns `count` labels for one value of --labels: "" follows the class frequencies of the training data, "cycle"
/// takes the learned classes in turn, a class name or index repeats that class, and a dataset's name follows its class
/// distribution. Returns zeros for an unconditional generator. Throws Error(kUsage) for an invalid `choice`.
std::vector<int32_t> labels_of(const std::string& choice, int64_t count, uint64_t seed, const SamplingSpec& spec) {
  if (spec.classes == 0) {
    if (!choice.empty() && choice != "cycle" && !find_dataset(expand_home(choice)))
      fail(ErrorCode::kUsage, "--labels {} selects a class, but this generator is unconditional; remove --labels",
           choice);
    return std::vector<int32_t>(count, 0);
  }
  const std::vector<std::string> names = names_of_classes(spec);
  if (choice.empty()) return spec.typical_labels(count);
  // A class name takes precedence over the word "cycle", an index and a dataset.
  if (const std::optional<int32_t> named = index_of_name(choice, names)) return std::vector<int32_t>(count, *named);
  if (const std::vector<std::string> list = split_names(choice); list.size() == 1)
    if (const std::optional<int32_t> quoted = index_of_name(list[0], names))
      return std::vector<int32_t>(count, *quoted);
  if (choice == "cycle") return spec.cycled_labels(count);
  // An index is accepted only if no class is named by a number, which would make it ambiguous.
  const bool takes_index = std::ranges::none_of(names, is_numeric_class);
  if (const std::optional<int32_t> index = parse_class_index(choice); takes_index && index) {
    if (*index < spec.classes) return std::vector<int32_t>(count, *index);
  } else if (const std::optional<DataSource> source = find_dataset(expand_home(choice))) {
    return labels_like_dataset(source->train, choice, count, seed, spec);
  }
  fail(ErrorCode::kUsage,
       "--labels is {}, expected cycle, a dataset with the same classes, or one of the classes {:.1000}{}", choice,
       format_list(listed_names(names), "or"), takes_index ? fmt::format(" (indices 0 to {})", spec.classes - 1) : "");
}

/// Throws Error(kUsage) if one of `labels` is a class that the generator has not learned.
void check_learned(const std::vector<int32_t>& labels, const SamplingSpec& spec) {
  if (spec.classes == 0) return;
  for (const int32_t label : labels)
    if (!spec.has_learned(label))
      fail(ErrorCode::kUsage,
           "the generator cannot draw \"{}\", because no training image of that class has reached it; train with such "
           "images, or choose {:.1000}",
           names_of_classes(spec)[label], format_list(listed_names(names_of_learned_classes(spec)), "or"));
}

/// Parses one `item` of --attributes, NAME=VALUE or NAME, and returns the index in `names` and the value. A name alone
/// means 1, and may itself contain "=", as in site=A. Throws Error(kUsage) for an unknown name.
std::pair<int32_t, double> parse_attribute_item(const std::string& item, const std::vector<std::string>& names) {
  if (const std::optional<int32_t> index = index_of_name(item, names)) return {*index, 1.0};
  if (const size_t equals = item.rfind('='); equals != item.npos) {
    const double value = parse_double(trimmed(item.substr(equals + 1)));
    if (const std::optional<int32_t> index = index_of_name(trimmed(item.substr(0, equals)), names))
      return {*index, value};
  }
  fail(ErrorCode::kUsage, "--attributes has \"{}\", but the generator has {}", item,
       names.empty() ? "no attributes; remove it"
                     : fmt::format("the attributes {:.1000}", format_list(listed_names(names))));
}

/// Parses the value of --attributes, "NAME=VALUE,...", and returns the values by the attribute's index in `info`.
/// Throws Error(kUsage) for an unknown name or an invalid value. A value beyond the training range is invalid, because
/// the samples would carry a label that they do not show.
std::map<int64_t, double> parse_attributes(const std::string& text, const AnnotationInfo& info) {
  std::map<int64_t, double> values;
  const std::vector<std::string> names = info.attribute_names();
  for (const std::string& item : split_names(text)) {
    const auto [index, value] = parse_attribute_item(item, names);
    const AnnotationInfo::Attribute& attribute = info.attributes[index];
    const bool is_valid = attribute.is_number ? std::abs(value) < 1e30 : value == 0 || value == 1;
    if (!is_valid)
      fail(ErrorCode::kUsage, "--attributes has \"{}\", expected {}={}", item, attribute.name,
           attribute.is_number ? "NUMBER" : "0 or 1");
    const double rounding = attribute.is_number ? attribute.deviation / 2 : 0;  // see rounded_statistics()
    if (value < attribute.low - rounding || value > attribute.high + rounding)
      fail(ErrorCode::kUsage,
           "--attributes sets {} to {:g}, but the generator has learned only {} to {}; choose a value in that range",
           attribute.name, value, attribute.low, attribute.high);
    // Attributes such as site=A and site=B one-hot encode the same column, so only one of them may be set.
    const std::string column = attribute.name.substr(0, attribute.name.find('=') + 1);  // "site=", or empty
    const bool sets_one_hot = value == 1 && !column.empty();
    for (const auto& [other, other_value] : values)
      if (sets_one_hot && other != index && other_value == 1 && names[other].starts_with(column))
        fail(ErrorCode::kUsage, "--attributes has both {} and {}, but an image has only one of them; remove one",
             names[other], attribute.name);
    values[index] = value;
  }
  return values;
}

/// Throws Error(kUsage) if --count is missing, or if it, --interpolate or --truncation is out of range.
void check_input_ranges(const SampleArguments& arguments) {
  if (!arguments.count && arguments.latents.empty())
    fail(ErrorCode::kUsage,
         "--count is required, unless --latents gives the samples, or image files are translated into a folder");
  if (arguments.count) check_sample_count(*arguments.count);
  check_range("--interpolate", arguments.interpolate, 2, 10'000);
  if (!(arguments.truncation >= 0 && arguments.truncation <= 4))
    fail(ErrorCode::kUsage, "--truncation is {}, expected 0 to 4, such as 0.7", arguments.truncation);
}

/// Returns the interpolated inputs for --interpolate. With --latents, a path leads from each row of `inputs` to the
/// next row. Otherwise, a path leads from each row to a new random vector with the same label.
LabeledLatents interpolation_paths(Generator& generator, const LabeledLatents& inputs, const SampleArguments& arguments,
                                   const Frontend& frontend) {
  const int64_t steps = *arguments.interpolate;
  if (arguments.latents.empty()) {
    LabeledLatents ends = inputs;
    const uint64_t other_seed = ~arguments.seed;  // The same seed would draw the starts again.
    ends.latents.vectors = generator.draw_latents(inputs.labels, other_seed).vectors;
    return interpolate(inputs, ends, steps);
  }
  const int64_t count = std::ssize(inputs.labels);
  const bool has_several_classes = std::ranges::count(inputs.labels, inputs.labels[0]) < count;
  if (has_several_classes)
    frontend.print("agon: the class changes halfway between samples of different classes; --labels sets one for all\n");
  return interpolate(rows_of(inputs, 0, count - 1), rows_of(inputs, 1, count - 1), steps);
}

bool follows_from_latents(const Generator& generator) {
  return generator.members() == 1 && generator.spec().latent > 0;
}

/// Returns how many samples `inputs` give, which are more than their rows with --interpolate.
int64_t sample_count(const LabeledLatents& inputs, const SampleArguments& arguments) {
  const int64_t rows = std::ssize(inputs.labels);
  if (!arguments.interpolate) return rows;
  return (arguments.latents.empty() ? rows : rows - 1) * *arguments.interpolate;
}

/// Throws Error(kUsage) if --interpolate makes no samples of `inputs`, too many, or latent vectors that exceed memory.
void check_interpolation(const LabeledLatents& inputs, const SamplingSpec& spec, const SampleArguments& arguments) {
  const int64_t count = sample_count(inputs, arguments);
  if (count == 0)
    fail(ErrorCode::kUsage, "--interpolate needs at least two latent vectors, but {} gives one", arguments.latents);
  if (count > kMaxSamples)
    fail(ErrorCode::kUsage, "--interpolate {} makes {} samples, expected at most {}; lower it or --count",
         *arguments.interpolate, format_count(count), format_count(kMaxSamples));
  // The ends of the paths are held three times.
  const int64_t vectors = count + 3 * std::ssize(inputs.labels);
  check_memory_room(static_cast<double>(vectors) * static_cast<double>(spec.latent) * sizeof(float),
                    fmt::format("the latent vectors of {} samples", format_count(count)),
                    "lower --interpolate or --count");
}

/// Returns the labels of --labels or --latents, and the vectors of --latents, without drawing any. Throws Error(kUsage)
/// if the flags do not fit `generator`.
LabeledLatents read_inputs(const Generator& generator, const SamplingSpec& spec, const SampleArguments& arguments) {
  check_input_ranges(arguments);
  const bool has_latents_file = !arguments.latents.empty();
  const bool user_sets_latents = has_latents_file || arguments.interpolate;
  const bool truncates = arguments.truncation != 1;
  if ((user_sets_latents && !follows_from_latents(generator)) || (truncates && spec.latent == 0))
    fail(ErrorCode::kUsage, "expected a generator whose samples follow from a latent vector, but {} {}",
         arguments.source, spec.latent == 0 ? "takes none" : "is a mixture of several generators");

  LabeledLatents inputs = has_latents_file ? read_latents(arguments.latents, spec, arguments.count) : LabeledLatents();
  const int64_t count = has_latents_file ? std::ssize(inputs.latents.vectors) / spec.latent : *arguments.count;
  if (inputs.labels.empty() || asks_for_classes(arguments))
    inputs.labels = choose_labels(arguments.labels, count, arguments.seed, spec);
  else
    check_learned(inputs.labels, spec);
  if (arguments.interpolate) check_interpolation(inputs, spec, arguments);
  return inputs;
}

/// Applies `inputs`, --interpolate and --truncation to `generator`, and returns the label of each sample.
/// Plain random latent vectors are normally drawn during generation. With `keeps_latents`, they are drawn here and
/// stored in the generator, for a caller that runs the network itself.
std::vector<int32_t> apply_inputs(Generator& generator, const SamplingSpec& spec, LabeledLatents inputs,
                                  const SampleArguments& arguments, bool keeps_latents, const Frontend& frontend) {
  const bool has_latents_file = !arguments.latents.empty();
  const bool user_sets_latents = has_latents_file || arguments.interpolate;
  // Without a truncation layer, truncation scales the latent vectors, which is done below if they are set here.
  const bool scales_given_latents = user_sets_latents && !generator.has_truncation_layer();
  if (!scales_given_latents) generator.set_truncation(static_cast<float>(arguments.truncation));
  const bool stores_latents = user_sets_latents || (keeps_latents && follows_from_latents(generator));
  if (!stores_latents) return std::move(inputs.labels);

  const Latents drawn = generator.draw_latents(inputs.labels, arguments.seed);
  if (!has_latents_file) inputs.latents.vectors = drawn.vectors;
  if (inputs.latents.attributes.empty()) inputs.latents.attributes = drawn.attributes;
  if (const int64_t steps = arguments.interpolate.value_or(0); steps > 0) {
    inputs = interpolation_paths(generator, inputs, arguments, frontend);
    if (const ConditionSource source = spec.condition_source)  // All steps of a path share one condition.
      generator.set_conditions([source, steps](int64_t index, float* condition) { source(index / steps, condition); });
  }
  if (scales_given_latents)
    for (float& value : inputs.latents.vectors) value *= static_cast<float>(arguments.truncation);
  generator.set_latents(std::move(inputs.latents));
  return inputs.labels;
}

/// Returns `spec` adjusted for writing files. With --conditions, files omit the condition's channels, so the recorded
/// number of spectral bands is cleared if it does not match the remaining channels.
SamplingSpec as_written(SamplingSpec spec, const SampleArguments& arguments) {
  if (!arguments.conditions.empty() && spec.pixels.bands != spec.sample.channels - spec.condition_channels)
    spec.pixels.bands = 0;
  return spec;
}

/// Opens the image-to-image model of `arguments`: a built-in conditional generator, or the model of a user's own
/// program. Throws Error(kUsage) unless it takes an image, optionally after a latent vector, and returns an image.
Generator open_translator(const std::shared_ptr<Device>& device, const SampleArguments& arguments,
                          const Frontend& frontend) {
  const auto check = [&](const Network& network) {
    const bool has_latent = network.input().flat();
    const size_t image_input = has_latent ? 1 : 0;
    const bool takes_image = network.inputs() == image_input + 1 && !network.input(image_input).flat();
    if (!takes_image || network.output().flat())
      fail(ErrorCode::kUsage,
           "--conditions needs a network from an image to an image, which may first take a latent vector, but {} is "
           "none; remove --conditions, or run the model with agon export",
           arguments.source);
  };
  const std::string path = model_file(arguments.source);
  const SafetensorsFile file = SafetensorsFile::open(path);
  if (!is_plain_model(file)) {
    Generator generator = open_generator(device, arguments.source, frontend);
    check(*generator.spec().network);
    if (generator.members() > 1)
      fail(ErrorCode::kUsage, "expected one generator for --conditions, but {} is a mixture", path);
    generator.set_conditions([](int64_t, float*) {});  // Unused: the caller runs the network itself.
    return generator;
  }
  SamplingSpec spec;
  spec.network = read_network(path);
  check(*spec.network);
  spec.latent = spec.network->inputs() > 1 ? spec.network->input().channels : 0;
  for (const Network::Node& node : spec.network->nodes()) spec.classes = std::max(spec.classes, node.traits.classes);
  spec.sample = spec.network->output();
  spec.pixels = PixelInfo::from_json(file.metadata("pixels"), path);
  Generator generator(device, spec);
  generator.set(read_model_file(path, *spec.network, /*prefix=*/""));
  return generator;
}

/// Returns the batch size for applying `network` to images of the size of `image`. Throws Error(kData) if the network
/// cannot take that size, or if one image does not fit into memory.
int64_t translation_batch(const Network& network, const ConditionImage& image) try {
  if (image.shape.flat()) fail(ErrorCode::kData, "it has a single pixel");
  std::vector<Shape> shapes(network.inputs(), network.input());
  shapes.back() = image.shape;
  const std::shared_ptr<const Network> resized = network.resized(shapes);
  const int64_t bytes =
      PassLayout(*resized, 1, 1, /*backward=*/false).activations * static_cast<int64_t>(sizeof(float));
  check_resized(*resized);
  if (bytes > static_cast<int64_t>(available_memory()))
    fail(ErrorCode::kData, "it needs {:.1f} GB, more than this machine's memory", static_cast<double>(bytes) / 1e9);
  return affordable_batch(*resized, 8);
} catch (const Error& error) {
  fail(ErrorCode::kData, "the model cannot take the image {} at {} ({}); choose another --size", image.name,
       image.shape.text(), error.what());
}

/// Runs `model` on a batch of equally sized `images`, and returns its first output. `latents` and `labels` cover all
/// samples, of which the batch starts at index `first`.
Value translate_batch(const Model& model, const std::vector<const ConditionImage*>& images, int64_t first,
                      const SamplingSpec& spec, const std::vector<float>& latents, const std::vector<int32_t>& labels) {
  const std::shared_ptr<Device>& device = model.batched().shared_device();
  const int64_t batch = std::ssize(images);
  std::vector<Value> inputs;
  if (const auto begin = latents.begin() + first * spec.latent; spec.latent > 0)
    inputs.push_back(from_host(device, batch, {.channels = spec.latent}, {begin, begin + batch * spec.latent}));
  std::vector<float> pixels;
  std::vector<float> one_hot(batch * spec.classes);
  for (const ConditionImage* image : images) std::ranges::copy(image->read(), std::back_inserter(pixels));
  inputs.push_back(from_host(device, batch, images.front()->shape, pixels, MemoryFormat::kChannelsLast));
  if (spec.classes > 0) {
    for (int64_t i = 0; i < batch; ++i) one_hot[i * spec.classes + labels[first + i]] = 1;
    inputs.push_back(from_host(device, batch, {.channels = spec.classes}, one_hot).argmax());
  }
  return model.outputs(inputs).front();
}

/// Returns the input of sample `first`, and those of the next samples that have the same size: `max_batch` at most, and
/// none from sample `count` on. The samples take `images` in turn.
std::vector<const ConditionImage*> equally_sized_inputs(const std::vector<ConditionImage>& images, int64_t first,
                                                        int64_t max_batch, int64_t count) {
  std::vector<const ConditionImage*> batch;
  batch.push_back(&images[first % std::ssize(images)]);
  for (int64_t sample = first + 1; sample < std::min(first + max_batch, count); ++sample) {
    const ConditionImage& image = images[sample % std::ssize(images)];
    if (image.shape != batch.front()->shape) break;
    batch.push_back(&image);
  }
  return batch;
}

/// Encodes the model's output for the input called `name`. Throws Error(kRun) unless it is finite.
EncodedImage encode_translation(const Value& output, const std::string& name, const SamplingSpec& spec) {
  std::vector<float> planes = output.to_host(MemoryFormat::kChannelsFirst);
  if (!std::ranges::all_of(planes, [](float value) { return std::isfinite(value); }))
    fail(ErrorCode::kRun, "the model outputs NaN or infinite pixels for {}: its training has diverged", name);
  return encode_sample(std::move(planes), spec);
}

/// Runs `model` on `count` samples, which take `images` in turn, and writes the results into the folder `out` under the
/// names of the inputs. The files appear only when all are written.
void write_translations(const std::string& out, const Model& model, SamplingSpec spec,
                        const std::vector<ConditionImage>& images, int64_t count, const std::vector<float>& latents,
                        const std::vector<int32_t>& labels, const Frontend& frontend) {
  spec.condition_channels = 0;  // The files hold only the output.
  const OutputCheck check = check_sample_folder(out, frontend);
  AtomicFileGroup draft(out);
  std::set<std::string> taken_names;
  for (const ConditionImage& image : images) taken_names.insert(ascii_lower(image.name));
  const auto input_of = [&](int64_t sample) -> const ConditionImage& { return images[sample % std::ssize(images)]; };
  SampleProgress progress(count, frontend);
  int64_t done = 0;
  int64_t max_batch = 0;
  while (done < count) {
    const bool size_changes = done == 0 || input_of(done).shape != input_of(done - 1).shape;
    if (size_changes) max_batch = translation_batch(*spec.network, input_of(done));
    const Value translated =
        translate_batch(model, equally_sized_inputs(images, done, max_batch, count), done, spec, latents, labels);
    spec.sample = translated.shape();
    for (const Value& output : translated.chunk(translated.batch())) {
      const std::string& stem = input_of(done).name;
      const EncodedImage file = encode_translation(output, stem, spec);
      // If --count exceeds the number of images, they are used again, and the results get numbered names.
      const int64_t round = done / std::ssize(images);
      const std::string name = round == 0 ? stem : take_numbered_name(stem, round + 1, taken_names);
      draft.write(name + file.suffix, file.bytes);
      ++done;
    }
    progress.report(done);
  }
  draft.commit();
}

/// Applies an image-to-image model to each image of arguments.conditions, and writes the results into the folder `out`
/// under the names of the inputs.
void translate_into(const std::string& out, SampleArguments arguments, const Frontend& frontend) {
  const std::shared_ptr<Device> device = open_device(arguments.device);
  Generator generator = open_translator(device, arguments, frontend);
  SamplingSpec spec = as_written(generator.spec(), arguments);
  parse_attributes(arguments.attributes, spec.annotations);  // Only validates --attributes.
  if (!arguments.layout.empty())
    fail(ErrorCode::kUsage, "translated images keep the folders of their inputs; remove --layout");
  const SampleOutput output{.path = out};
  check_output(output, spec, /*count=*/1, frontend);
  if (arguments.count) check_sample_count(*arguments.count);
  const std::vector<ConditionImage> images = list_condition_images(
      arguments, generator.spec(), arguments.count.value_or(kMaxSamples), /*takes_any_size=*/true, frontend);
  if (!arguments.count) arguments.count = std::ssize(images);
  if (spec.classes > 1 && !asks_for_classes(arguments))
    frontend.print("agon: the images get different classes; --labels sets one for all\n");
  const std::vector<int32_t> labels = apply_inputs(generator, spec, read_inputs(generator, spec, arguments), arguments,
                                                   /*keeps_latents=*/true, frontend);
  const Model model = standalone_model(device, spec.network, generator.weights());
  write_translations(out, model, spec, images, *arguments.count, generator.latents().vectors, labels, frontend);
}

/// Opens --conditions, which is image files or a dataset, and returns a callback that provides the condition of each
/// sample at the size of the generator's network. Throws Error(kData) if the shapes do not match.
ConditionSource read_conditions(const SampleArguments& arguments, const SamplingSpec& spec, const Frontend& frontend) {
  if (holds_image_files(arguments.conditions)) {
    const auto images = std::make_shared<const std::vector<ConditionImage>>(
        list_condition_images(arguments, spec, std::max<int64_t>(1, arguments.count.value_or(kMaxSamples)),
                              /*takes_any_size=*/false, frontend));
    return [images](int64_t index, float* condition) {
      std::ranges::copy((*images)[index % images->size()].read(), condition);
    };
  }
  std::vector<std::string> assignments = read_like_run(arguments.source, arguments.conditions, frontend.rights);
  std::ranges::copy(arguments.reading, std::back_inserter(assignments));
  if (!arguments.size.empty()) assignments.push_back("data.size=" + arguments.size);
  ReadOptions options = data_options(assignments);
  options.hold_out = false;
  options.flip = false;
  options.condition_channels = spec.condition_channels;
  DataSource data = open_dataset(arguments.conditions, options, arguments.seed, frontend);
  const Shape shape = shape_of(data).sample;
  // The units of a float generator cover all channels, so it needs whole samples rather than conditions alone.
  const bool has_units = !spec.units.empty();
  if (shape != spec.sample && (has_units || shape != spec.condition()))
    fail(ErrorCode::kData, "expected samples of {}{} in {}, got {}", spec.sample.text(),
         has_units ? "" : " or conditions of " + spec.condition()->text(), arguments.conditions, shape.text());
  return detail::conditions_of(rescale(data, spec.units).train, spec);
}

/// Throws Error(kUsage) if `out` cannot be written or would replace an input, or if flags for reading images are given
/// without --conditions. Keep the result until `out` is written.
OutputCheck check_sample_request(const std::string& out, const SampleArguments& arguments, const Frontend& frontend) {
  check_output_path(out);
  check_not_overwriting(out, generator_file(arguments.source));
  check_not_overwriting(out, arguments.latents);
  const auto datasets = datasets_of(arguments.source, {arguments.conditions, expand_home(arguments.labels.front())});
  OutputCheck check = check_may_replace(out, frontend, datasets);
  const auto grants_access = [&](const std::string& assignment) {
    return std::ranges::count(frontend.rights, assignment) > 0;
  };
  // --follow-links and --root also apply to the run's own data, so they are allowed without --conditions.
  const bool has_image_flags = !arguments.size.empty() || !std::ranges::all_of(arguments.reading, grants_access);
  if (arguments.conditions.empty() && has_image_flags)
    fail(ErrorCode::kUsage, "--size and the flags that read images apply only to --conditions; remove them");
  return check;
}

/// Tells the user which class `label` is, if the value `choice` of --labels has selected it by its index.
void explain_class_index(const std::string& choice, int32_t label, const SamplingSpec& spec, const Frontend& frontend) {
  const std::vector<std::string> names = names_of_classes(spec);
  const bool is_index = !index_of_name(choice, names) && !names.empty() && choice == std::to_string(label);
  if (is_index) frontend.print("agon: --labels {} is the index, from 0, of the class \"{}\"\n", choice, names[label]);
}

/// Returns true if the value `choice` of --labels takes all classes in turn.
bool cycles_through_classes(const std::string& choice, const SamplingSpec& spec) {
  if (choice.empty()) return spec.typical_labels(spec.classes) == spec.cycled_labels(spec.classes);
  return choice == "cycle" && !index_of_name(choice, names_of_classes(spec));
}

/// Sets the frames of an animation or the columns of a grid, so that paths and classes line up in `count` samples.
void arrange_samples(SampleOutput& output, const SampleArguments& arguments, const SamplingSpec& spec, int64_t count) {
  const bool has_latents_file = !arguments.latents.empty();
  if (arguments.interpolate && output.path.ends_with(".webp")) {
    // The paths between given latent vectors join up, so they play in one tile. Random paths get a tile each.
    output.frames = has_latents_file ? count : *arguments.interpolate;
  } else if (arguments.interpolate) {
    output.grid.columns = *arguments.interpolate;  // one path in each row
  } else if (cycles_through_classes(arguments.labels.front(), spec) && spec.classes > 1 && !has_latents_file) {
    // Each column shows one class, and the classes repeat until the grid is nearly square.
    constexpr int64_t kMaxClassColumns = 50;
    const int64_t cycle = std::min(std::ssize(spec.learned_labels()), kMaxClassColumns);
    output.grid.columns = cycle * std::max<int64_t>(1, std::llround(std::sqrt(count) / cycle));
  }
}

/// Returns how many of `count` samples the writer of `out` needs at a time.
int64_t min_block_size(const std::string& out, int64_t count) {
  if (is_grid_path(out)) return count;
  return out.ends_with('/') ? 2 * ParallelPass::threads() : 1;  // Each thread encodes whole images.
}

}  // namespace

std::vector<int32_t> choose_labels(const std::vector<std::string>& choices, int64_t count, uint64_t seed,
                                   const SamplingSpec& spec) {
  if (choices.empty() || (choices.size() != 1 && std::ssize(choices) != count))
    fail(ErrorCode::kUsage, "expected one label, or one for each of the {} samples, got {}", count, choices.size());
  std::vector<int32_t> labels = labels_of(choices.front(), count / std::ssize(choices), seed, spec);
  for (const std::string& choice : std::span(choices).subspan(1)) labels.append_range(labels_of(choice, 1, seed, spec));
  check_learned(labels, spec);
  return labels;
}

Generator open_for_sampling(std::shared_ptr<Device> device, const SampleArguments& arguments,
                            const Frontend& frontend) {
  Generator generator =
      open_generator(std::move(device), arguments.source, frontend, /*mean=*/false, !arguments.no_teacher);
  if (asks_for_classes(arguments)) generator.set_attempts(kAttemptsOnRequest);
  const SamplingSpec& spec = generator.spec();
  generator.fix_attributes(parse_attributes(arguments.attributes, spec.annotations));
  if (arguments.conditions.empty()) return generator;
  if (spec.condition_channels == 0)
    fail(ErrorCode::kUsage, "--conditions is set, but {} was trained without gan.condition_channels; remove it",
         arguments.source);
  generator.set_conditions(read_conditions(arguments, spec, frontend));
  return generator;
}

Samples sample(const SampleArguments& arguments, const Frontend& frontend) {
  Generator generator = open_for_sampling(open_device(arguments.device), arguments, frontend);
  const SamplingSpec& spec = generator.spec();
  Samples result{.shape = {spec.sample.channels, spec.sample.height, spec.sample.width},
                 .labels = apply_inputs(generator, spec, read_inputs(generator, spec, arguments), arguments,
                                        /*keeps_latents=*/false, frontend),
                 .class_names = names_of_classes(spec)};
  SampleBlock block = generate_block(generator, result.labels, {arguments.seed, arguments.eight_bit});
  Dataset& samples = block.samples;
  Rejections rejections(spec);
  rejections.add(result.labels, samples);
  rejections.warn(arguments, frontend);
  if (spec.classes > 0 && samples.labels() != result.labels)
    result.latent_labels = std::exchange(result.labels, samples.labels());
  if (arguments.eight_bit && samples.height() > 1) samples = quantize(samples);
  const int64_t size = samples.count() * samples.values_per_item();
  // The result holds 8-bit pixels, float images in their original units, or float arrays in their original shape.
  if (!samples.is_float()) {
    result.pixels.assign(samples.images(), samples.images() + size);
  } else if (samples.height() > 1 || !spec.is_float) {
    const Dataset unscaled = rescale(samples, {});
    result.floats.assign(unscaled.floats(), unscaled.floats() + size);
  } else {
    result.floats = denormalize(samples);
    result.shape = spec.units.empty() ? std::vector{samples.channels()} : spec.units.shape;
  }
  result.shape.insert(result.shape.begin(), samples.count());
  result.annotations = samples.annotations();
  result.latents = std::move(block.latents);
  return result;
}

std::vector<std::string> model_warnings(const SamplingSpec& spec) {
  std::vector<std::string> warnings;
  if (const std::optional<Provenance> provenance = Provenance::parse(spec.provenance, "the generator"))
    for (const Finding::Kind kind : provenance->warnings) warnings.push_back(warning_text(kind));
  if (!spec.annotations.attributes.empty())
    warnings.push_back(
        "The model holds the names of its attributes, and their ranges and distribution, which the audit does not "
        "cover.");
  if (spec.network->find([](const Network::Node& node) { return node.traits.computes == Computes::kWorkerOneHot; }))
    warnings.push_back(
        "The model holds each site's look and its class frequencies, though not its name. It can show which site has a "
        "rare class.");
  return warnings;
}

void show_model_text(const SamplingSpec& spec, const Frontend& frontend) {
  show_text("the model holds",
            {{"classes", listed_names(spec.class_names)},
             {"attributes", listed_names(spec.annotations.attribute_names())},
             {"images", {spec.pixels.text()}}},
            frontend);
  for (const std::string& warning : model_warnings(spec)) frontend.print("agon: warning: {}\n", warning);
}

bool is_federated(const std::string& provenance) {
  const std::optional<Provenance> parsed = Provenance::parse(provenance, "the generator");
  return parsed && parsed->sites > 1;
}

bool is_plain_model(const SafetensorsFile& file) {
  return !file.metadata("input_shapes").empty() && file.metadata("class_names").empty();
}

void sample_into(const std::string& out, const SampleArguments& arguments, const Frontend& frontend) {
  const OutputCheck check = check_sample_request(out, arguments, frontend);
  const bool translates_files = out.ends_with('/') && !arguments.interpolate && holds_image_files(arguments.conditions);
  if (translates_files) return translate_into(out, arguments, frontend);

  Generator generator = open_for_sampling(open_device(arguments.device), arguments, frontend);
  SamplingSpec spec = as_written(generator.spec(), arguments);
  if (is_grid_path(out) && !spec.has_foreground_classes())  // A grid shows every learned class.
    for (double& frequency : spec.class_frequencies) frequency = frequency > 0 ? 1 : 0;
  LabeledLatents inputs = read_inputs(generator, spec, arguments);
  const int64_t count = sample_count(inputs, arguments);
  explain_class_index(arguments.labels.front(), inputs.labels.front(), spec, frontend);

  SampleOutput output{out, arguments.layout};
  arrange_samples(output, arguments, spec, count);
  check_output(output, spec, count, frontend);

  const std::vector<int32_t> labels =
      apply_inputs(generator, spec, std::move(inputs), arguments, /*keeps_latents=*/false, frontend);
  const SampleRequest request{arguments.seed, /*eight_bit=*/!keeps_source_values(out),
                              "samples of " + arguments.source};
  const int64_t size = block_size(generator, request, min_block_size(out, count));
  Rejections rejections(spec);
  SampleProgress progress(count, frontend);
  const auto next = [&](int64_t first) {
    progress.report(first);
    const std::vector wanted(labels.begin() + first, labels.begin() + std::min(count, first + size));
    SampleBlock block = generate_block(generator, wanted, request, first);
    rejections.add(wanted, block.samples);
    return block;
  };
  write_samples(output, {count, next(0), next, labels, /*keeps_labels=*/!generator.teacher()}, spec, frontend);
  rejections.warn(arguments, frontend);
}

std::vector<std::string> names_of_classes(const SamplingSpec& spec) {
  std::vector<std::string> names = spec.class_names;
  while (std::ssize(names) < spec.classes) names.push_back(std::to_string(names.size()));
  names.resize(spec.classes);
  return names;
}

std::vector<std::string> names_of_learned_classes(const SamplingSpec& spec) {
  const std::vector<std::string> all = names_of_classes(spec);
  std::vector<std::string> names;
  for (int64_t label = 0; label < spec.classes; ++label)
    if (spec.has_learned(label)) names.push_back(all[label]);
  return names;
}

}  // namespace agon::app
