// agon._core: binds the calls of tools/app, also for arrays in memory. agon/_core.pyi documents it.
#include <nanobind/nanobind.h>
#include <nanobind/ndarray.h>
#include <nanobind/stl/function.h>
#include <nanobind/stl/map.h>
#include <nanobind/stl/optional.h>
#include <nanobind/stl/tuple.h>
#include <nanobind/stl/vector.h>
#include <spdlog/details/null_mutex.h>
#include <spdlog/sinks/base_sink.h>
#include <spdlog/spdlog.h>
#include <sys/prctl.h>

#include <csignal>
#include <nlohmann/json.hpp>

#include "algorithms/core/plugins.h"
#include "algorithms/core/registry.h"
#include "algorithms/settings/presets.h"
#include "algorithms/train/run_folder.h"
#include "datasets/convert/convert.h"
#include "datasets/convert/decode/arrays/arrays.h"
#include "datasets/convert/split/hold_out.h"
#include "datasets/raw_split.h"
#include "datasets/sites.h"
#include "engine/nn/graph/model_hub.h"
#include "engine/text.h"
#include "tools/app/errors.h"
#include "tools/app/sample_files.h"
#include "tools/app/sources.h"
#include "tools/app/train/train.h"
#include "tools/audit/audit_page.h"
#include "tools/audit/release/export_onnx.h"
#include "tools/audit/release/release.h"
#include "tools/reports/report_page.h"
#include "tools/reports/status/status.h"
#include "tools/sample/evaluate.h"
#include "tools/sample/latents.h"
#include "tools/sample/sample.h"

namespace nb = nanobind;

/// Converts between std::string and Python. Accepts both str and bytes, because a path need not be valid UTF-8. Returns
/// str, in which invalid UTF-8 is replaced.
template <>
struct nb::detail::type_caster<std::string> {
  NB_TYPE_CASTER(std::string, const_name("str"))
  bool from_python(handle source, uint32_t, cleanup_list*) noexcept {
    const object encoded = steal(PyUnicode_Check(source.ptr()) ? PyUnicode_AsUTF8String(source.ptr()) : nullptr);
    PyErr_Clear();
    PyObject* const text = encoded.is_valid() ? encoded.ptr() : source.ptr();
    if (PyBytes_Check(text)) value.assign(PyBytes_AsString(text), PyBytes_Size(text));
    return PyBytes_Check(text);
  }
  static handle from_cpp(const std::string& text, rv_policy, cleanup_list*) noexcept {
    const std::string valid = agon::utf8_text(text);
    return PyUnicode_FromStringAndSize(valid.data(), std::ssize(valid));
  }
};

namespace agon::app {
namespace {

// ---- Arrays in ------------------------------------------------------------------------------------------------------

/// Holds a reference to the elements of a Python array, which keeps them alive.
using Bytes = nb::ndarray<const uint8_t, nb::ndim<1>, nb::c_contig, nb::device::cpu>;
/// Maps the name of each array to its NumPy type string (such as "|u1"), its shape, and its bytes in C order.
using Arrays = std::map<std::string, std::tuple<std::string, std::vector<int64_t>, Bytes>>;

std::vector<NamedArray> named_arrays(const Arrays& arrays) {
  std::vector<NamedArray> named;
  for (const auto& [name, array] : arrays) {
    const auto& [type, shape, bytes] = array;
    const FileBytes elements{std::as_bytes(std::span(bytes.data(), bytes.size())), std::make_shared<Bytes>(bytes)};
    named.push_back({name, ElementType::from_numpy(type), shape, false, [elements] { return elements; }});
  }
  return named;
}

/// Reads arrays like those of an .npz file.
RawSource read_from_memory(const Arrays& arrays, const std::string& source, const ReadOptions& options) {
  const std::vector<NamedArray> named = named_arrays(arrays);
  return read_raw({.read = [&](const auto&, const auto&) { return read_arrays(named, source, options); }}, source,
                  options);
}

/// Converts `split` to a dataset. `array` is the Python array that the split was read from, and may be null. If it
/// already holds exactly the split's images as uint8 [N, C, H, W], the dataset shares its memory instead of copying it.
Dataset to_dataset(const RawSplit& split, const Arrays::mapped_type* array, const ReadOptions& options) {
  const bool converts_pixels = options.size > 0 || options.channels > 0 || options.masks == "last-channel";
  if (!array || split.is_float() || split.conditions || converts_pixels) return in_memory(split);
  const auto& [type, shape, bytes] = *array;
  const int64_t n = split.count, c = split.channels, h = split.height, w = split.width;
  // With one channel, the order of the axes does not matter. If c == w, the array might be [N, H, W, C].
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
                  .findings = split.findings,
                  .pixel_info = split.pixel_info,
                  .annotations = split.annotations});
}

/// Makes `frontend` read its training and test data from `arrays` instead of from files.
void set_data(Frontend& frontend, const Arrays& arrays) {
  frontend.load_data = [arrays](const ReadOptions& options) {
    const RawSource raw = hold_out(read_from_memory(arrays, kInMemory, options), options);
    const auto test = arrays.find("test_images");
    DataSource data{.train = to_dataset(raw.train, &arrays.at("images"), options)};
    if (raw.test) data.test = to_dataset(*raw.test, test == arrays.end() ? nullptr : &test->second, options);
    return data;
  };
}

/// Makes `frontend` read the data of its simulated sites from memory. `by_name` maps each site's name to its arrays.
void set_sites(Frontend& frontend, const std::map<std::string, Arrays>& by_name) {
  frontend.load_sites = [by_name](const ReadOptions& options) {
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

// ---- Calls ----------------------------------------------------------------------------------------------------------

/// Forwards the library's log messages to the Python call that is running on the same thread. Other threads have no
/// such caller, so their warnings go to stderr, and their other messages are dropped.
struct CallerSink final : spdlog::sinks::base_sink<spdlog::details::null_mutex> {
  void sink_it_(const spdlog::details::log_msg& message) override {
    if (message.level < spdlog::level::warn && (!caller || quiet)) return;
    const std::string text =
        fmt::format("agon: {}\n", std::string_view(message.payload.data(), message.payload.size()));
    if (caller)
      caller->write(text);
    else
      std::fputs(text.c_str(), stderr);
  }
  void flush_() override {}
  static inline thread_local const Frontend* caller = nullptr;
  static inline thread_local bool quiet = false;
};

/// Calls `notify` whenever the run has appended a line to metrics.jsonl.
struct MetricsObserver final : Observer {
  explicit MetricsObserver(std::function<void()> function) : notify(std::move(function)) {}
  void on_log(const LogRecord&) override { notify(); }
  void on_evaluate(int64_t, double, const Scores&) override { notify(); }
  void on_event(const Event&) override { notify(); }
  const std::function<void()> notify;
};

/// Releases Python's GIL, calls `work`, and returns its result. Meanwhile, log messages go to `frontend`, which may be
/// null. With `quiet`, only warnings and errors are logged. Converts any std::exception to an agon Error.
template <class Work>
auto released(const Frontend* frontend, const Work& work, bool quiet = false) {
  const nb::gil_scoped_release without_gil;
  const struct Scope {
    ~Scope() { CallerSink::caller = nullptr; }
  } scope;
  CallerSink::caller = frontend;
  CallerSink::quiet = quiet;
  try {
    return work();
  } catch (const std::exception&) {
    throw current_error();
  }
}

template <class Arguments>
void read_with(Arguments& arguments, const std::string& assignment) {
  arguments.reading.push_back(assignment);
}

/// Returns the names of the configuration keys of a run, of its evaluation, and of all algorithms.
std::vector<std::string> keys() {
  std::vector<std::string> names;
  for (const auto& options : {detail::run_options(), evaluation_options()})
    for (const Settings::Option& option : options) names.push_back(option.key);
  for (const auto& [name, kind] : algorithm_kinds())
    for (const Settings::Option& option : kind.options) names.push_back(option.key);
  return names;
}

std::string read_run_json(const std::string& folder) {
  return released(nullptr, [&] {
    const RunRecord run = read_run(folder);
    return json_text({{"config", recorded_settings(folder)},
                      {"metrics", run.metrics},
                      {"summary", run.summary ? *run.summary : nlohmann::json::object()}});
  });
}

// ---- Arrays out -----------------------------------------------------------------------------------------------------

/// Moves `values` into a NumPy array of `shape`, without copying them.
template <class T>
nb::object to_numpy(std::vector<T> values, const std::vector<size_t>& shape) {
  auto* owned = new std::vector<T>(std::move(values));
  const nb::capsule owner(owned, [](void* vector) noexcept { delete static_cast<std::vector<T>*>(vector); });
  return nb::cast(nb::ndarray<nb::numpy, T>(owned->data(), shape.size(), shape.data(), owner));
}

std::string provenance(const std::string& file) {
  return released(nullptr, [&] {
    const std::optional<Provenance> found = Provenance::parse(stored_provenance(file), file);
    return json_text(found ? found->to_json() : nlohmann::json());
  });
}

/// Generates samples, and returns the tuple (images, labels, class names, extras). `extras` is a dictionary with those
/// of the masks, attributes, soft labels and latent vectors that the samples have.
nb::tuple sample_arrays(const Frontend& frontend, const SampleArguments& arguments) {
  Samples samples = released(&frontend, [&] { return sample(arguments, frontend); });
  const std::vector<size_t> shape(samples.shape.begin(), samples.shape.end());
  Annotations& annotations = samples.annotations;
  nb::dict extras;
  if (annotations.masks)
    extras["masks"] = to_numpy(std::vector(annotations.masks->begin(), annotations.masks->end()),
                               {shape[0], shape[shape.size() - 2], shape.back()});
  if (const size_t count = annotations.attribute_names.size()) {
    extras["attributes"] = to_numpy(std::move(annotations.attributes), {shape[0], count});
    extras["attribute_names"] = annotations.attribute_names;
  }
  if (const size_t classes = annotations.soft_labels.size() / shape[0])
    extras["soft_labels"] = to_numpy(std::move(annotations.soft_labels), {shape[0], classes});
  if (!samples.latent_labels.empty()) extras["latent_labels"] = to_numpy(std::move(samples.latent_labels), {shape[0]});
  if (const size_t size = samples.latents.size() / shape[0])
    extras["latents"] = to_numpy(std::move(samples.latents), {shape[0], size});
  return nb::make_tuple(
      samples.floats.empty() ? to_numpy(std::move(samples.pixels), shape) : to_numpy(std::move(samples.floats), shape),
      to_numpy(std::move(samples.labels), {shape[0]}), samples.class_names, extras);
}

/// Translates an agon Error to the Python exception class for its exit code.
void raise_error(const std::exception_ptr& exception, void*) {
  try {
    std::rethrow_exception(exception);
  } catch (const Error& error) {
    const nb::object type = nb::module_::import_("agon._errors").attr("BY_EXIT_CODE")[nb::int_(error.exit_code())];
    PyErr_SetString(type.ptr(), utf8_text(error.what()).c_str());
  }
}

/// Exposes the structs with each command's arguments to Python.
void bind_arguments(nb::module_& module) {
  nb::class_<SettingsArguments>(module, "SettingsArguments")
      .def(nb::init<>())
      .def_rw("source", &SettingsArguments::source)
      .def("assign", [](SettingsArguments& self, const std::string& text) { self.assignments.push_back(text); })
      .def("read_with", read_with<SettingsArguments>)
      .def_rw("data", &SettingsArguments::data)
      .def_rw("device", &SettingsArguments::device)
      .def_rw("seed", &SettingsArguments::seed)
      .def_rw("iterations", &SettingsArguments::iterations)
      .def_rw("minutes", &SettingsArguments::minutes)
      .def_rw("workers", &SettingsArguments::workers);
  nb::class_<TrainArguments, SettingsArguments>(module, "TrainArguments")
      .def(nb::init<>())
      .def_rw("out", &TrainArguments::out)
      .def_rw("resume", &TrainArguments::resume)
      .def_rw("quiet", &TrainArguments::quiet);
  nb::class_<SampleArguments>(module, "SampleArguments")
      .def(nb::init<>())
      .def_rw("source", &SampleArguments::source)
      .def_rw("count", &SampleArguments::count)
      .def_rw("labels", &SampleArguments::labels)
      .def_rw("conditions", &SampleArguments::conditions)
      .def_rw("attributes", &SampleArguments::attributes)
      .def_rw("latents", &SampleArguments::latents)
      .def_rw("truncation", &SampleArguments::truncation)
      .def_rw("interpolate", &SampleArguments::interpolate)
      .def_rw("eight_bit", &SampleArguments::eight_bit)
      .def_rw("no_teacher", &SampleArguments::no_teacher)
      .def_rw("seed", &SampleArguments::seed)
      .def_rw("device", &SampleArguments::device);
  nb::class_<ProjectArguments>(module, "ProjectArguments")
      .def(nb::init<>())
      .def_rw("source", &ProjectArguments::source)
      .def_rw("images", &ProjectArguments::images)
      .def_rw("out", &ProjectArguments::out)
      .def_rw("label", &ProjectArguments::label)
      .def_rw("attributes", &ProjectArguments::attributes)
      .def_rw("extractor", &ProjectArguments::extractor)
      .def_rw("steps", &ProjectArguments::steps)
      .def_rw("seed", &ProjectArguments::seed)
      .def_rw("device", &ProjectArguments::device);
  nb::class_<EvalArguments>(module, "EvalArguments")
      .def(nb::init<>())
      .def_rw("source", &EvalArguments::source)
      .def_rw("data", &EvalArguments::data)
      .def("read_with", read_with<EvalArguments>)
      .def_rw("extractor", &EvalArguments::extractor)
      .def_rw("samples", &EvalArguments::samples)
      .def_rw("extractor_size", &EvalArguments::extractor_size)
      .def_rw("all", &EvalArguments::all)
      .def_rw("save_stats", &EvalArguments::save_stats)
      .def_rw("mean", &EvalArguments::mean)
      .def_rw("seed", &EvalArguments::seed)
      .def_rw("device", &EvalArguments::device);
  nb::class_<AuditArguments>(module, "AuditArguments")
      .def(nb::init<>())
      .def_rw("source", &AuditArguments::source)
      .def_rw("data", &AuditArguments::data)
      .def_rw("unseen", &AuditArguments::unseen)
      .def("read_with", read_with<AuditArguments>)
      .def_rw("out", &AuditArguments::out)
      .def_rw("no_images", &AuditArguments::no_images)
      .def_rw("fail_on", &AuditArguments::fail_on)
      .def_rw("extractor", &AuditArguments::extractor)
      .def_rw("samples", &AuditArguments::samples)
      .def_rw("steps", &AuditArguments::steps)
      .def_rw("max_workers", &AuditArguments::max_workers)
      .def_rw("seed", &AuditArguments::seed)
      .def_rw("device", &AuditArguments::device)
      .def_rw("threads", &AuditArguments::threads);
}

/// Exposes agon's commands to Python. Each releases the GIL while it runs, and most return their result as JSON text.
void bind_commands(nb::module_& module) {
  module.def("train", [](Frontend& frontend, const TrainArguments& arguments) {
    return released(
        &frontend, [&] { return train(arguments, frontend).folder; }, arguments.quiet);
  });
  module.def("plan", [](const Frontend& frontend, const SettingsArguments& arguments) {
    return released(&frontend, [&] { return json_text(plan_run(arguments, frontend).plan); });
  });
  module.def("sample", sample_arrays);
  module.def("evaluate", [](const Frontend& frontend, const EvalArguments& arguments) {
    return released(&frontend, [&] { return json_text(evaluate(arguments, frontend).complete_json()); });
  });
  module.def("audit", [](const Frontend& frontend, const AuditArguments& arguments) {
    return released(&frontend, [&] {
      const AuditResult result = audit(arguments, frontend);
      cli::write_audit_page(arguments, result);
      check_verdict(arguments, result);
      return json_text(result.to_json());
    });
  });
  module.def("export_onnx",
             [](const Frontend& frontend, const std::string& source, const std::string& out, bool allow_leaks) {
               released(&frontend, [&] { export_onnx(source, out, {.allow_leaks = allow_leaks}, frontend); });
             });
  module.def("project", [](const Frontend& frontend, const ProjectArguments& arguments) {
    return released(&frontend, [&] { return json_text(project(arguments, frontend)); });
  });
  module.def("release", [](const Frontend& frontend, const AuditArguments& arguments, const std::string& folder,
                           const std::string& description, bool with_teacher, bool allow_leaks) {
    return released(&frontend, [&] {
      const ReleaseResult result =
          release(arguments, folder, {description, {with_teacher, allow_leaks}}, cli::write_audit_page, frontend);
      return json_text(result.to_json());
    });
  });
  module.def("save_model", [](const Frontend& frontend, const std::string& source, const std::string& folder,
                              const std::string& description, bool with_teacher, bool allow_leaks) {
    released(&frontend, [&] { save_model(source, folder, {description, {with_teacher, allow_leaks}}, frontend); });
  });
  module.def("download_model", [](const Frontend& frontend, const std::string& name) {
    const std::string file = released(&frontend, [&] { return download_model(name).weights; });
    return nb::bytes(file.data(), file.size());
  });
  module.def("model_config", [](const Frontend& frontend, const std::string& source) {
    return released(&frontend, [&] {
      return json_text(model_config(open_for_sharing(open_device("cpu"), source, frontend).spec()));
    });
  });
  module.def("report_page", [](const Frontend& frontend, const std::string& folder) {
    return released(&frontend, [&] { return cli::report_page(cli::read_runs({folder}, frontend)); });
  });
}

}  // namespace
}  // namespace agon::app

NB_MODULE(_core, module) {  // NOLINT(performance-unnecessary-value-param): nanobind's macro declares it
  using namespace agon;
  using namespace agon::app;
  spdlog::set_default_logger(std::make_shared<spdlog::logger>("agon", std::make_shared<CallerSink>()));
  nb::register_exception_translator(raise_error);
  nb::set_leak_warnings(false);  // A traceback may hold a front end until the interpreter exits.

  module.attr("VERSION") = AGON_VERSION;
  module.attr("IN_MEMORY") = kInMemory;
  module.def("read_keys", [] {
    std::vector<std::string> names;
    for (const Settings::Option& option : read_keys()) names.push_back(option.key);
    return names;
  });
  module.def("load_plugin", [](const std::string& file) { released(nullptr, [&] { load_plugin(file); }); });
  module.def("keys", keys);
  module.def("has_preset", [](const std::string& name) { return agon::has_preset(name); });
  module.def("provenance", provenance);
  module.def("read_run", read_run_json);
  module.def("read_status", [](const std::string& folder) {
    return released(nullptr, [&] { return json_text(read_status(folder).to_json()); });
  });
  module.def("stop_with_parent", [] { prctl(PR_SET_PDEATHSIG, SIGTERM); });

  nb::class_<Frontend>(module, "Frontend")
      .def("__init__",
           [](Frontend* self, const std::function<void(const std::string&)>& write, int columns) {
             new (self)
                 Frontend{write, [columns] { return columns; },
                          [](const std::string& folder) {
                            return fmt::format("resume with the same call and out={}, resume=True", json_text(folder));
                          }};
           })
      .def_rw("force", &Frontend::force)
      .def("set_data", set_data)
      .def("set_sites", set_sites)
      .def("set_observer",
           [](Frontend& self, std::function<void()> notify) {
             self.observer = std::make_shared<MetricsObserver>(std::move(notify));
           })
      .def("stop", [](Frontend& self) { self.stop = true; })
      .def("cancel", [](Frontend& self) { self.cancel = true; });
  bind_arguments(module);
  bind_commands(module);
}
