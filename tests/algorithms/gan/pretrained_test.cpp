// generator.init_from and discriminator.init_from: PyTorch's state_dicts, agon's own files, and other classes.
#include "algorithms/gan/pretrained.h"
#include "algorithms/core/registry.h"
#include "algorithms/train/initial_weights.h"

#include <cmath>

#include "algorithms/core/data_shape.h"
#include "algorithms/core/registry.h"
#include "algorithms/objectives/term.h"
#include "algorithms/train/conformance.h"
#include "algorithms/train/run_folder.h"
#include "algorithms/train/trainer.h"
#include "engine/checkpoint/checkpoint_files.h"
#include "engine/comm/threads.h"
#include "engine/nn/graph/batched_model.h"
#include "tests/support/data_files.h"
#include "tests/support/python.h"

namespace agon {
namespace pretrained_test {

using namespace std::string_literals;
using Names = std::vector<std::string>;

Settings settings_of(const std::string& toml, Names overrides) {
  overrides.insert(overrides.begin(), {"run.device=cpu", "run.threads=1"});
  return resolve_settings(toml, "test", overrides);
}

Names init_from(const std::string& path, Names more = {}) {
  more.insert(more.end(), {"generator.init_from=" + path, "discriminator.init_from=" + path});
  return more;
}

/// Returns 60 images with these classes.
DataSource images(const Names& classes, int64_t side = 28, int64_t channels = 1) {
  const auto pixels = std::make_shared<std::string>(counting(60 * channels * side * side));
  DatasetContents contents{.name = "images", .count = 60, .channels = channels, .height = side, .width = side};
  contents.images = reinterpret_cast<const uint8_t*>(pixels->data());
  contents.storage = pixels;
  contents.class_names = classes;
  for (int i = 0; i < 60 && !classes.empty(); ++i) contents.labels.push_back(i % classes.size());
  return {.train = Dataset(contents)};
}

/// Trains into a run folder, and returns the generator's weights.
std::vector<float> train_run(const std::string& folder, const Settings& settings, const DataSource& data,
                             std::shared_ptr<Communicator> processes = local_communicator()) {
  Trainer trainer(settings, data, processes);
  if (processes->rank() == 0) trainer.add_observer(std::make_shared<RunFolder>(folder, false));
  trainer.set_checkpoint_folder(checkpoint_folder(folder));
  trainer.fit();
  return trainer.algorithm().generator_weights(0).weights;
}

std::map<std::string, LoadedWeights> load(const Settings& settings, const DataSource& data) {
  TrainContext context(settings, shape_of(data));
  const std::unique_ptr<Program> program = make_algorithm(context);
  return PretrainedWeights(context).load();
}

/// Returns the tensors of replica 0 by name.
std::map<std::string, std::vector<float>> tensors_of(Trainer& trainer, const std::string& name) {
  const BatchedModel& model = *trainer.context().state().models().at(name);
  std::map<std::string, std::vector<float>> tensors;
  for (const TorchArray& array : to_torch(model.network(), model.replica_weights(0), model.replica_state(0)))
    tensors[array.name] = array.values;
  return tensors;
}

TEST(InitFrom, ComputesWhatPyTorchComputes) {
  const ScratchFolder scratch;
  const int code = run_python("algorithms/gan/state_dicts.py", {scratch.path()});
  if (code == kMissingPackages) GTEST_SKIP() << "no Python with PyTorch here";
  ASSERT_EQ(code, 0);
  for (const auto& entry : std::filesystem::directory_iterator(scratch.path())) {
    const std::string folder = entry.path();
    SCOPED_TRACE(folder);
    const SafetensorsFile expected = SafetensorsFile::open(folder + "/expected.safetensors");
    const Settings settings =
        settings_of(read_text(folder + "/settings.toml"),
                    init_from(folder + "/weights.safetensors", {"algorithm.name=md-gan", "world.workers=1"}));
    Trainer trainer(settings, images({}, expected.at("x").shape[1], 3));
    PretrainedWeights pretrained(trainer.context());
    for (const auto& [name, loaded] : pretrained.load()) EXPECT_EQ(loaded.warnings, Names{}) << name;
    pretrained.apply();
    for (const auto& [name, in, out] : {std::tuple{"generator", "z", "x"}, {"discriminators", "x", "y"}}) {
      BatchedModel& model = *trainer.context().state().models().at(name);
      TensorBuffer input(model.shared_device(), 1, 2, model.network().input());
      input.set(expected.at(in).values<float>());
      const Tensor output = model.forward(input, {.training = false});
      const std::vector<float> got = to_host<float>(model.device(), output.data, output.size_per_replica());
      const std::vector<float> wanted = expected.at(out).values<float>();
      ASSERT_EQ(got.size(), wanted.size());
      for (size_t i = 0; i < got.size(); ++i) ASSERT_NEAR(got[i], wanted[i], 2e-5) << name << " " << i;
    }
  }
}

TEST(InitFrom, EveryAlgorithmWritesAndReadsBothNetworks) {
  const DataSource data = images({"a", "b"});
  std::vector<Names> variants = {{"generator.ema_decay=0.9"},
                                 {"algorithm.name=fl-gan", "algorithm.optimizer_state=reset",
                                  "algorithm.round_iterations=2", "algorithm.workers_per_chunk=2"}};
  for (const auto& [name, kind] : algorithm_kinds()) {
    variants.push_back({"algorithm.name=" + name});
    std::ranges::copy(kind.check_overrides, std::back_inserter(variants.back()));
  }
  for (Names variant : variants) {
    SCOPED_TRACE(variant.back());
    const ScratchFolder folder;
    variant.insert(variant.end(), {variant[0] == "algorithm.name=standalone" ? "world.workers=1" : "world.workers=4",
                                   "run.iterations=2"});
    train_run(folder / "run", settings_of(kSmallStrokes, variant), data);
    variant.push_back("run.seed=9");
    for (const std::string& path : {folder / "run", list_checkpoints(folder / "run/checkpoints").back()}) {
      Trainer trainer(settings_of(kSmallStrokes, init_from(path, variant)), data);
      PretrainedWeights pretrained(trainer.context());
      const auto loaded = pretrained.load();
      pretrained.apply();
      for (const auto& [name, model] : trainer.context().state().models())
        for (int64_t r = 0; r < model->replicas(); ++r) {
          std::vector<float> values = model->replica_weights(r);
          for (const float value : model->replica_state(r)) values.push_back(value);
          EXPECT_EQ(values, loaded.at(model->network().name()).values) << name << " " << r;
        }
    }
  }
}

TEST(InitFrom, DoesNotDependOnTheNumberOfProcesses) {
  const ScratchFolder folder;
  const DataSource data = images({"a", "b"});
  std::vector<float> weights[2];
  for (const int ranks : {1, 4}) {  // With 4, the discriminators are in the checkpoint's parts.
    const std::string first = folder / fmt::format("first{}", ranks), second = folder / fmt::format("second{}", ranks);
    run_as_processes(ranks, [&](auto processes) { train_run(first, settings_of(kSmallStrokes, {}), data, processes); });
    run_as_processes(ranks, [&](auto processes) {
      const Names keys = init_from(processes->rank() == 0 ? first : "only/rank/0/reads/it");
      const std::vector<float> result = train_run(second, settings_of(kSmallStrokes, keys), data, processes);
      if (processes->rank() == 0) weights[ranks > 1] = result;
    });
  }
  EXPECT_EQ(weights[0], weights[1]);
}

TEST(InitFrom, MatchesClassesByName) {
  const ScratchFolder folder;
  Trainer before(settings_of(kSmallStrokes, {}), images({"cat", "dog", "eel", "fox"}));
  before.add_observer(std::make_shared<RunFolder>(folder / "run", false));
  before.set_checkpoint_folder(folder / "run/checkpoints");
  before.fit();
  Trainer after(settings_of(kSmallStrokes, init_from(folder / "run", {"run.seed=9"})), images({"fox", "owl", "cat"}));
  const struct {
    const char *model, *table;
    std::vector<int64_t> rows;  ///< in `before`; -1: new
  } cases[] = {{"generator", "embedding.weight", {3, -1, 0}}, {"discriminators", "5.weight", {0, 4, -1, 1}}};
  const std::map fresh{std::pair{"generator"s, tensors_of(after, "generator")},
                       std::pair{"discriminators"s, tensors_of(after, "discriminators")}};
  PretrainedWeights pretrained(after.context());
  for (const auto& [name, loaded] : pretrained.load())
    EXPECT_EQ(loaded.warnings, Names{"classes not in the file, initialized anew: owl"}) << name;
  pretrained.apply();
  for (const auto& [model, table, rows] : cases) {
    const auto old = tensors_of(before, model), now = tensors_of(after, model);
    EXPECT_EQ(now.at("0.weight"), old.at("0.weight"));
    const size_t size = now.at(table).size() / rows.size();
    for (size_t i = 0; i < now.at(table).size(); ++i)
      ASSERT_EQ(now.at(table)[i],
                rows[i / size] < 0 ? fresh.at(model).at(table)[i] : old.at(table)[rows[i / size] * size + i % size])
          << model << " " << i;
  }
}

const TermRegistration plain_classifier{
    {.name = "plain-classifier", .role = TermKind::Role::kClassifier, .make = [](const Arguments&) {
       const auto loss = [](const Samples& /*real*/, const Samples& fake) {
         return cross_entropy(fake.images, fake.labels.one_hot());
       };
       return Term{.discriminator_loss = loss, .generator_loss = loss};
     }}};

/// Returns settings whose discriminator has an auxiliary classifier, which the given `term` trains.
Settings with_classifier(const std::string& term, int64_t logits, const Names& keys) {
  const std::string toml = fmt::format(
      R"(generator.layers = ["linear 4", {{layer = "reshape", height = 2, width = 2, channels = 1}}]
         discriminator.layers = ["flatten", {{layer = "linear", out_features = 20, name = "x"}},
                                 {{layer = "linear", out_features = {}, name = "classes", output = true}},
                                 {{layer = "linear", out_features = 1, input = "x", name = "score"}}]
         gan = {{latent_dim = 3, terms = [{{term = "{}", output = "classes"}}]}}
         world.workers = 1
         run = {{iterations = 2, evaluate_every = 0}})",
      logits, term);
  return settings_of(toml, keys);
}

TEST(InitFrom, MatchesTheClassesOfAnAuxiliaryClassifierByName) {
  const Names old_classes = {"cat", "dog", "eel"};
  for (const auto& [term, blocks] : {std::pair{"plain-classifier", 1}, {"adc", 2}}) {
    const ScratchFolder folder;
    Trainer before(with_classifier(term, 3 * blocks, {}), images(old_classes, 2));
    before.add_observer(std::make_shared<RunFolder>(folder / "run", false));
    before.set_checkpoint_folder(folder / "run/checkpoints");
    before.fit();
    for (const Names& classes : {Names{"eel", "cat"}, {"eel", "owl", "cat"}, {"owl", "eel", "dog", "cat"}}) {
      const int64_t K = std::ssize(classes);
      Trainer after(with_classifier(term, K * blocks, init_from(folder / "run", {"run.seed=9"})), images(classes, 2));
      const auto fresh = tensors_of(after, "discriminators");
      PretrainedWeights(after.context()).apply();
      const auto old = tensors_of(before, "discriminators"), now = tensors_of(after, "discriminators");
      EXPECT_EQ(now.at("score.weight"), old.at("score.weight"));
      for (const auto& [name, width] : {std::pair{"classes.weight", 20}, {"classes.bias", 1}})
        for (int64_t i = 0; i < K * blocks * width; ++i) {
          const int64_t row = i / width;
          const int64_t old_class = std::ranges::find(old_classes, classes[row % K]) - old_classes.begin();
          const int64_t old_row = row / K * 3 + old_class;
          const float expected = old_class == 3 ? fresh.at(name)[i] : old.at(name)[old_row * width + i % width];
          ASSERT_EQ(now.at(name)[i], expected) << term << " with " << K << " classes: " << name << " " << i;
        }
    }
  }
}

TEST(InitFrom, KeepsTheRowsOfAnOutputThatIsNoClassifier) {
  // The output "features" happens to have one row for each class.
  const std::string toml =
      R"(generator.layers = ["linear 4", {layer = "reshape", height = 2, width = 2, channels = 1}]
         discriminator.layers = ["flatten", {layer = "linear", out_features = 3, name = "features", output = true},
                                 "linear heads"]
         gan = {latent_dim = 3, terms = [{term = "l1", output = "features"}]}
         world.workers = 1
         run = {iterations = 2, evaluate_every = 0})";
  const ScratchFolder folder;
  Trainer before(settings_of(toml, {}), images({"cat", "dog", "eel"}, 2));
  before.add_observer(std::make_shared<RunFolder>(folder / "run", false));
  before.set_checkpoint_folder(folder / "run/checkpoints");
  before.fit();
  Trainer after(settings_of(toml, init_from(folder / "run", {"run.seed=9"})), images({"eel", "cat", "dog"}, 2));
  PretrainedWeights(after.context()).apply();
  EXPECT_EQ(tensors_of(after, "discriminators").at("features.weight"),
            tensors_of(before, "discriminators").at("features.weight"));
}

/// Returns images with these classes, and binary `attributes` that are 1 for a quarter of them.
DataSource with_attributes(const Names& classes, const Names& attributes) {
  DatasetContents contents = images(classes, 2).train.contents();
  contents.annotations.attribute_names = attributes;
  for (int i = 0; i < 60; ++i)
    contents.annotations.attributes.insert(contents.annotations.attributes.end(), attributes.size(), i % 4 == 0);
  return {.train = Dataset(contents)};
}

/// Returns settings with networks for images of 2 x 2 pixels that take classes and attributes as those of `auto` do.
Settings conditional_networks(const DataSource& data, Names keys) {
  const int64_t classes = data.train.classes();
  const bool has_attributes = !data.train.annotations().attribute_names.empty();
  const std::string toml = fmt::format(
      R"(generator.layers = [{}{}"linear 4", {{layer = "reshape", height = 2, width = 2, channels = 1}}]
         discriminator.layers = ["flatten", {{layer = "linear", out_features = 5, name = "x"}}, {}"linear heads"{}])",
      has_attributes ? R"({layer = "cat", inputs = ["input", "condition"]}, )" : "",
      classes > 0 ? fmt::format(R"({{layer = "concatenate_class", classes = {}, features = 2}}, )", classes) : "",
      has_attributes ? R"({layer = "linear", out_features = 5, input = "condition", name = "e"},
                          {layer = "mul", inputs = ["x", "e"], name = "p"}, {layer = "cat", inputs = ["x", "p"]}, )"
                     : "",
      classes > 0 ? R"(, "projection")" : "");
  keys.insert(keys.end(), {"gan.latent_dim=3", "world.workers=1", "run.iterations=2", "run.evaluate_every=0"});
  return settings_of(toml, keys);
}

TEST(InitFrom, KeepsTheInputsThatRemain) {
  using Tensors = std::map<std::string, std::vector<float>>;
  const ScratchFolder folder;
  const auto networks = [&](const DataSource& data, const std::string& from, const std::string& to) {
    Trainer trainer(conditional_networks(data, from.empty() ? Names() : init_from(folder / from)), data);
    if (to.empty()) {
      PretrainedWeights(trainer.context()).apply();
    } else {
      trainer.add_observer(std::make_shared<RunFolder>(folder / to, false));
      trainer.set_checkpoint_folder(folder / (to + "/checkpoints"));
      trainer.fit();
    }
    std::map<size_t, std::vector<float>> by_size;  // The layers' numbers differ.
    for (const auto& [name, values] : tensors_of(trainer, "generator")) by_size[values.size()] = values;
    Tensors discriminator = tensors_of(trainer, "discriminators");
    std::erase_if(discriminator, [](const auto& one) { return !std::isdigit(one.first[0]); });
    return std::pair(by_size, discriminator.rbegin()->second);  // with the weight of the head
  };
  const auto columns = [](const std::vector<float>& matrix, const std::vector<int>& chosen) {  // -1: zeros
    std::vector<float> result;
    for (size_t row = 0; row < 4; ++row)
      for (const int j : chosen) result.push_back(j < 0 ? 0 : matrix[row * matrix.size() / 4 + j]);
    return result;
  };
  const DataSource plain = with_attributes({}, {}), both = with_attributes({"x", "y", "z"}, {"a", "b"});

  auto [G, head] = networks(plain, "", "plain");
  const auto [G_added, head_added] = networks(both, "plain", "");
  EXPECT_EQ(G_added.at(4 * 7), columns(G.at(4 * 3), {0, 1, 2, -1, -1, -1, -1}));
  EXPECT_EQ(G_added.at(4), G.at(4));
  head.resize(4 * 10);  // [1 + classes, features and products]
  EXPECT_EQ(head_added, head);

  std::tie(G, head) = networks(both, "", "both");
  const std::vector<float>&W = G.at(4 * 7), &embedding = G.at(3 * 2);
  EXPECT_EQ(networks(with_attributes({"x", "y", "z"}, {"c", "a"}), "both", "").first.at(4 * 7),
            columns(W, {0, 1, 2, -1, 3, 5, 6}));
  const auto [G_removed, head_removed] = networks(plain, "both", "");
  EXPECT_EQ(G_removed.at(4 * 3), columns(W, {0, 1, 2}));
  EXPECT_EQ(head_removed, std::vector(head.begin(), head.begin() + 5));
  for (int i = 0; i < 4; ++i) {
    double bias = G.at(4)[i] - 0.5 * (W[i * 7 + 3] + W[i * 7 + 4]);  // An attribute is -1, -1, -1 or 1.
    for (int j = 0; j < 6; ++j) bias += W[i * 7 + 5 + j % 2] * embedding[j] / 3;
    EXPECT_NEAR(G_removed.at(4)[i], bias, 1e-6);
  }
}

TEST(InitFrom, ANewEmbeddingLeavesTheLatentVectorAsItIs) {
  const ScratchFolder folder;
  train_run(folder / "run", settings_of(kSmallStrokes, {"run.iterations=1"}), images({}));
  Trainer trainer(settings_of(kSmallStrokes, init_from(folder / "run")), images({"cat", "dog"}));
  PretrainedWeights(trainer.context()).apply();
  const std::vector<float> embedding = tensors_of(trainer, "generator").at("embedding.weight");
  EXPECT_EQ(embedding, std::vector<float>(embedding.size(), 1));
}

TEST(InitFrom, NamesWhatItCannotLoad) {
  const ScratchFolder folder;
  const auto file = [&](const std::map<std::string, std::vector<int64_t>>& shapes, float value = 1) {
    const std::vector<float> values(1000, value);
    SafetensorsWriter writer;
    for (const auto& [name, shape] : shapes) writer.add(name, "F32", shape, values.data());
    writer.write(folder / "w.safetensors");
    return folder / "w.safetensors";
  };
  const auto warnings = [&](const std::string& path) {
    const Names keys = {"generator.init_from=" + path, "gan.latent_dim=4", "world.workers=1",
                        R"(generator.layers=["linear 5", "linear 5", "linear 5", "linear 4",
                                             {layer = "reshape", height = 2, width = 2, channels = 1}])"};
    const std::string toml = R"(discriminator.layers = ["flatten", "linear heads"])";
    return load(settings_of(toml, keys), images({}, 2)).at("generator").warnings;
  };
  const auto with_middle = [&](const std::string& first, const std::string& second) {
    return file({{"in.weight", {5, 4}}, {"in.bias", {5}}, {first, {5, 5}}, {second, {5, 5}}, {"out.weight", {4, 5}}});
  };
  EXPECT_EQ(warnings(with_middle("fc1.weight", "fc2.weight")),
            Names{"not loaded, initialized anew: 1.bias [5], 2.bias [5] and 3.bias [4]"});
  const std::map<std::string, std::vector<int64_t>> two = {{"a.fc.weight", {5, 4}}, {"b.fc.weight", {5, 4}}};
  EXPECT_EQ(warnings(file(two) + ":b").size(), 1u);
  expect_refused({
      {"unknown order", [&] { warnings(with_middle("a.weight", "b.weight")); },
       "no place for: a.weight [5, 5] and b.weight [5, 5]"},
      {"two networks", [&] { warnings(file(two)); }, "FILE:PREFIX"},
      {"wrong prefix", [&] { warnings(file(two) + ":c"); }, "no tensors whose names start with c."},
      {"other shapes",
       [&] {
         warnings(file({{"0.weight", {6, 4}}}));
       },
       "found 0.weight [6, 4]"},
      {"reversed",
       [&] {
         warnings(file({{"fc1.weight", {4, 5}}, {"fc2.weight", {5, 4}}}));
       },
       "no layer of"},
      {"other network",
       [&] {
         warnings(file({{"netD.0.weight", {5, 4}}}));
       },
       "no tensors of a generator"},
      {"NaN",
       [&] {
         warnings(file({{"0.weight", {5, 4}}}, NAN));
       },
       "0.weight holds NaN"},
      {"missing", [&] { warnings(folder / "none"); }, "there is no file or run folder"},
      {"ONNX", [&] { warnings(folder.put("g.onnx", "\x08\x08")); }, "is an ONNX model"},
  });
}

}  // namespace pretrained_test
}  // namespace agon
