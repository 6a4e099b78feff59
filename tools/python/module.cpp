// agon._core: runs the commands of the program `agon` inside Python, on arrays in memory. agon/_core.pyi documents it.
#include <nanobind/nanobind.h>
#include <nanobind/ndarray.h>
#include <nanobind/stl/function.h>
#include <nanobind/stl/map.h>
#include <nanobind/stl/string.h>
#include <nanobind/stl/tuple.h>
#include <nanobind/stl/vector.h>
#include <spdlog/details/null_mutex.h>
#include <spdlog/sinks/base_sink.h>
#include <spdlog/spdlog.h>
#include <sys/prctl.h>

#include <csignal>
#include <nlohmann/json.hpp>

#include "algorithms/presets/presets.h"
#include "algorithms/train/run_folder.h"
#include "algorithms/train/sample_writer.h"
#include "datasets/arrays/arrays.h"
#include "datasets/float_samples.h"
#include "datasets/held_out.h"
#include "datasets/sites.h"
#include "engine/text.h"
#include "tools/agon/commands/program.h"
#include "tools/agon/commands/sample.h"
#include "tools/agon/common/format.h"
#include "tools/agon/common/sample_files.h"
#include "tools/agon/common/sources.h"

namespace nb = nanobind;

namespace agon::cli {
namespace {

// ---- Arrays in ------------------------------------------------------------------------------------------------------

/// Holds a reference to the elements of a Python array, which keeps them alive.
using Bytes = nb::ndarray<const uint8_t, nb::ndim<1>, nb::c_contig, nb::device::cpu>;
/// Holds arrays by name, each as NumPy's type string, its shape and its elements in C order.
using Arrays = std::map<std::string, std::tuple<std::string, std::vector<int64_t>, Bytes>>;

/// Reads arrays like those of an .npz file.
RawSource read_from_memory(const Arrays& arrays, const std::string& source, const ReadOptions& options) {
  std::vector<NamedArray> named;
  for (const auto& [name, array] : arrays) {
    const auto& [type, shape, bytes] = array;
    const FileBytes elements{std::as_bytes(std::span(bytes.data(), bytes.size())), std::make_shared<Bytes>(bytes)};
    named.push_back({name, ElementType::from_numpy(type), shape, false, [elements] { return elements; }});
  }
  return read_raw({.read = [&](const auto&, const auto&) { return read_arrays(named, source, options); }}, source,
                  options);
}

/// Returns `split` as a dataset. It shares the memory of `array` if that holds just its images, in the engine's layout.
Dataset to_dataset(const RawSplit& split, const Arrays::mapped_type* array, const ReadOptions& options) {
  if (!array || split.is_float() || options.size > 0 || options.channels > 0) return in_memory(split);
  const auto& [type, shape, bytes] = *array;
  const int64_t n = split.count, c = split.channels, h = split.height, w = split.width;
  const bool is_planar = c == 1 ? shape[0] == n : shape == std::vector{n, c, h, w} && c != w;
  if (type != "|u1" || !is_planar) return in_memory(split);
  return Dataset({.name = split.name,
                  .count = n,
                  .channels = c,
                  .height = h,
                  .width = w,
                  .images = bytes.data(),
                  .labels = split.labels,
                  .class_names = split.class_names,
                  .storage = std::make_shared<Bytes>(bytes),
                  .notes = split.notes});
}

void set_data(Session& session, const Arrays& arrays) {
  session.load_data = [arrays](const ReadOptions& options) {
    const RawSource raw = hold_out(read_from_memory(arrays, kSessionData, options), options);
    const auto test = arrays.find("test_images");
    DataSource data{.train = to_dataset(raw.train, &arrays.at("images"), options)};
    if (raw.test) data.test = to_dataset(*raw.test, test == arrays.end() ? nullptr : &test->second, options);
    return data;
  };
}

void set_sites(Session& session, const std::map<std::string, Arrays>& by_name) {
  session.load_sites = [by_name](const ReadOptions& options) {
    std::vector<Site> sites;
    for (const auto& [name, arrays] : by_name) {
      RawSource raw = read_from_memory(arrays, name, options);
      if (options.hold_out.value_or(false)) raw = hold_out(std::move(raw), options);
      const RawSplit& split = raw.train;
      sites.push_back(make_site(name, {to_dataset(split, &arrays.at("images"), options)}));
    }
    return sites;
  };
}

// ---- Commands -------------------------------------------------------------------------------------------------------

/// Passes log messages to the session of their thread. Helper threads have none, and print their warnings themselves.
struct SessionSink final : spdlog::sinks::base_sink<spdlog::details::null_mutex> {
  void sink_it_(const spdlog::details::log_msg& message) override {
    if (message.level >= spdlog::level::warn || (current_session && !current_session->quiet))
      print_stderr("agon: {}\n", std::string_view(message.payload.data(), message.payload.size()));
  }
  void flush_() override {}
};

/// Calls a function whenever the run folder has added to metrics.jsonl.
struct MetricsObserver final : Observer {
  explicit MetricsObserver(std::function<void()> function) : notify(std::move(function)) {}
  void on_log(const LogRecord&) override { notify(); }
  void on_evaluate(int64_t, double, const Scores&) override { notify(); }
  void on_event(const Event&) override { notify(); }
  const std::function<void()> notify;
};

/// Calls `work` in `session`, which may be null, without the GIL. Throws only Error.
template <class Work>
auto released(Session* session, const Work& work) {
  const nb::gil_scoped_release release;
  const std::unique_ptr<Session, void (*)(Session*)> scope(current_session = session,
                                                           [](Session*) { current_session = nullptr; });
  try {
    return work();
  } catch (const std::exception&) {
    throw current_error();
  }
}

std::string text_of(const nb::bytes& bytes) { return {bytes.c_str(), bytes.size()}; }

std::string run(Session& session, const std::vector<nb::bytes>& arguments) {
  std::vector<std::string> words;
  for (const nb::bytes& argument : arguments) words.push_back(text_of(argument));
  released(&session, [&] { return run_command(words); });
  return utf8_text(session.output);
}

std::vector<std::string> keys() {
  std::vector<std::string> all;
  for (const auto& options : {run_options(), evaluation_options()})
    for (const Settings::Option& option : options) all.push_back(option.key);
  for (const auto& [name, kind] : algorithm_kinds())
    for (const Settings::Option& option : kind.options) all.push_back(option.key);
  return all;
}

std::string read_run_json(const nb::bytes& path) {
  return released(nullptr, [folder = text_of(path)] {
    const RunRecord run = read_run(folder);
    return json_text({{"config", recorded_settings(folder)},
                      {"metrics", run.metrics},
                      {"summary", run.summary ? *run.summary : nlohmann::json::object()}});
  });
}

// ---- Arrays out -----------------------------------------------------------------------------------------------------

template <class T>
nb::object to_numpy(std::vector<T> values, const std::vector<size_t>& shape) {
  auto* owned = new std::vector<T>(std::move(values));
  const nb::capsule owner(owned, [](void* vector) noexcept { delete static_cast<std::vector<T>*>(vector); });
  return nb::cast(nb::ndarray<nb::numpy, T>(owned->data(), shape.size(), shape.data(), owner));
}

std::vector<std::string> class_names(Session& session, const nb::bytes& path) {
  return released(&session,
                  [file = text_of(path)] { return names_of_classes(open_generator(open_device("cpu"), file).spec()); });
}

std::string provenance(const nb::bytes& path) {
  return released(nullptr, [file = text_of(path)] {
    const std::optional<Provenance> found = Provenance::parse(stored_provenance(file), file);
    return json_text(found ? found->to_json() : nlohmann::json());
  });
}

nb::tuple sample(Session& session, const nb::bytes& path, int64_t count, const std::vector<std::string>& choices,
                 uint64_t seed, const std::string& device) {
  std::vector<int32_t> labels;
  std::vector<uint8_t> pixels;
  std::vector<float> floats;
  std::vector<int64_t> shape;
  const std::vector<std::string> names = released(&session, [&, file = text_of(path)] {
    check_sample_count(count);
    if (choices.size() != 1 && std::ssize(choices) != count)
      fail(ErrorCode::kUsage, "expected one label, or one for each of the {} samples, got {}", count, choices.size());
    Generator generator = open_generator(open_device(device), file);
    const GeneratorSpec& spec = generator.spec();
    for (const std::string& choice : choices)
      std::ranges::copy(labels_of(choice, count / std::ssize(choices), seed, spec), std::back_inserter(labels));
    shape = {spec.sample.channels, spec.sample.height, spec.sample.width};
    if (!generates_floats(spec)) {
      pixels = channels_first(generator.images(labels, seed, RandomStream::kSampling, 0), spec.sample);
    } else if (const Dataset samples = generate_floats(generator, labels, seed); samples.height() > 1) {
      const Dataset unscaled = rescale(samples, {});
      floats.assign(unscaled.floats(), unscaled.floats() + count * unscaled.values_per_item());
    } else {  // Tables and signals keep the shape of their array.
      floats = denormalize(samples);
      shape = spec.units.empty() ? std::vector{samples.channels()} : spec.units.shape;
    }
    return names_of_classes(spec);
  });
  shape.insert(shape.begin(), count);
  const std::vector<size_t> sizes(shape.begin(), shape.end());
  return nb::make_tuple(floats.empty() ? to_numpy(std::move(pixels), sizes) : to_numpy(std::move(floats), sizes),
                        to_numpy(std::move(labels), {sizes[0]}), names);
}

void raise_error(const std::exception_ptr& exception, void*) {
  try {
    std::rethrow_exception(exception);
  } catch (const Error& error) {
    const nb::object type = nb::module_::import_("agon._errors").attr("BY_EXIT_CODE")[nb::int_(error.exit_code())];
    PyErr_SetString(type.ptr(), utf8_text(error.what()).c_str());
  }
}

}  // namespace
}  // namespace agon::cli

NB_MODULE(_core, module) {
  using namespace agon::cli;
  agon::set_communicator(agon::local_communicator());  // RANK and SLURM's variables describe Python's processes.
  spdlog::set_default_logger(std::make_shared<spdlog::logger>("agon", std::make_shared<SessionSink>()));
  nb::register_exception_translator(raise_error);
  nb::set_leak_warnings(false);  // A traceback may hold a session until the interpreter exits.

  module.attr("VERSION") = AGON_VERSION;
  module.attr("SESSION_DATA") = kSessionData;
  module.def("flags", flags_of);
  module.def("keys", keys);
  module.def("has_preset", [](const std::string& name) { return agon::has_preset(name); });
  module.def("provenance", provenance);
  module.def("read_run", read_run_json);
  module.def("stop_with_parent", [] { prctl(PR_SET_PDEATHSIG, SIGTERM); });
  nb::class_<Session>(module, "Session")
      .def("__init__",
           [](Session* self, std::function<void(const std::string&)> write, int columns) {
             new (self) Session{[write](const std::string& text) { write(agon::utf8_text(text)); }, columns};
           })
      .def("set_data", set_data)
      .def("set_sites", set_sites)
      .def("set_observer",
           [](Session& self, std::function<void()> notify) {
             self.observer = std::make_shared<MetricsObserver>(notify);
           })
      .def("stop", [](Session& self) { self.stop = true; })
      .def("cancel", [](Session& self) { self.cancel = true; })
      .def("run", run)
      .def("class_names", class_names)
      .def("sample", sample);
}
