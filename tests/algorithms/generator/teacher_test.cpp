// The teacher's training beside the algorithms, its file, and the labels that it gives to samples. What it learns is
// tested through the program, in tests/tools/masks_test.py.
#include "algorithms/generator/teacher.h"

#include <filesystem>
#include <fstream>

#include "algorithms/gan/make_gan_config.h"
#include "algorithms/presets/resolve_settings.h"
#include "algorithms/train/plan.h"
#include "algorithms/train/trainer.h"
#include "engine/checkpoint/checkpoint_files.h"
#include "engine/comm/threads.h"
#include "tests/support/data_files.h"
#include "tests/support/refused.h"

namespace agon {
namespace teacher_test {

constexpr int64_t kSide = 6, kCount = 48;

/// Returns images of three classes, each with a bright row, which is their mask.
DataSource stripes(bool with_masks) {
  const auto images = std::make_shared<std::vector<uint8_t>>(), masks = std::make_shared<std::vector<uint8_t>>();
  DatasetContents contents{.count = kCount, .channels = 1, .height = kSide, .width = kSide, .storage = images};
  for (int32_t i = 0; i < kCount; ++i) {
    contents.labels.push_back(i % 3);
    for (int64_t p = 0; p < kSide * kSide; ++p)
      images->push_back(150 * masks->emplace_back(p / kSide == i % 3 * 2) + (i * 7 + p * 13) % 50);
  }
  contents.images = images->data();
  if (with_masks) contents.annotations = {std::make_shared<SampleBuffer>(*masks), {0, 1}};
  return {.train = Dataset(std::move(contents))};
}

/// Returns the settings of a run with two rounds of the teacher, after iterations 3 and 6.
Settings small_run(const std::vector<std::string>& overrides = {}) {
  return resolve_settings(R"(
    run = {iterations = 6, evaluate_every = 0, sample_every = 0, checkpoint_every = 4, threads = 1, device = "cpu"}
    world.workers = 4
    gan.latent_dim = 4
    generator.layers = ["linear 36", {layer = "reshape", height = 6, width = 6, channels = 1}, "tanh"]
    discriminator.layers = ["flatten", "linear 8", "leaky_relu 0.2", "linear heads"]
    eval.extractor = "none"
    algorithm.batch_size = 4
    teacher.steps = 22)",
                          "test", overrides);
}

struct Run {
  std::string name;
  std::vector<std::string> overrides;
};
std::ostream& operator<<(std::ostream& out, const Run& run) { return out << run.name; }

const Run kRuns[] = {
    {"md_gan_crash_and_join", {"world.crash=[\"2:1\"]", "world.join=[\"4:1\"]"}},
    {"md_gan_roaming",
     {"algorithm.discriminators=2", "algorithm.swap_optimizer_state=transfer",
      "algorithm.swap_epochs=every-iteration"}},
    {"md_gan_async", {"algorithm.name=md-gan-async"}},
    {"cyclic", {"algorithm.name=cyclic", "run.threads=2"}},
    {"fl_gan_chunks",
     {"algorithm.name=fl-gan", "algorithm.round_iterations=2", "algorithm.optimizer_state=reset",
      "algorithm.workers_per_chunk=3"}},
    {"lipizzaner", {"algorithm.name=lipizzaner", "algorithm.fitness_batches=1", "gan.conditional=no"}}};

class TeacherRun : public testing::TestWithParam<Run> {};
INSTANTIATE_TEST_SUITE_P(All, TeacherRun, testing::ValuesIn(kRuns), [](const auto& info) { return info.param.name; });

TEST_P(TeacherRun, MatchesItsPlanInAnyProcessesAndAfterAResume) {
  const Settings settings = small_run(GetParam().overrides);
  const DataSource data = stripes(/*with_masks=*/true);
  const ScratchFolder folder;
  Trainer whole(settings, data);
  whole.set_checkpoint_folder(folder.path());
  const std::string initial = weights_hash(whole.generator().teacher()->weights());
  const Summary expected = whole.fit();
  const std::string teacher = weights_hash(whole.generator().teacher()->weights());
  EXPECT_NE(teacher, initial);
  const auto expect_the_same = [&](Trainer& trainer) {
    const Summary summary = trainer.fit();
    const Generator generator = trainer.generator();
    if (!trainer.context().world().is_server()) return;
    EXPECT_EQ(weights_hash(generator.teacher()->weights()), teacher);
    EXPECT_EQ(summary.weights_hash, expected.weights_hash);
    EXPECT_EQ(summary.comm_stats.entries(), expected.comm_stats.entries());
  };

  const nlohmann::json planned = plan(settings, shape_of(data)), flops = expected.to_json()["flops"];
  EXPECT_GT(expected.comm_stats.total(MessageKind::kTeachers).bytes, 0);
  EXPECT_EQ(planned["traffic"]["total"], expected.comm_stats.to_json());
  for (const auto& [name, count] : flops.items()) EXPECT_EQ(planned["flops"][name], count) << name;

  Trainer resumed(settings, data);
  resumed.resume_from(std::ranges::min(list_checkpoints(folder.path())));
  ASSERT_EQ(resumed.iteration(), 4);
  expect_the_same(resumed);

  Settings apart = settings;
  apart.set("world.ranks=[1, 1, 1, 2]");  // The server's rank has no worker.
  run_as_processes(3, [&](std::shared_ptr<Communicator> processes) {
    Trainer trainer(apart, data, processes);
    expect_the_same(trainer);
  });
}

TEST(Teacher, LeavesTheGanAsItIs) {
  for (const char* algorithm : {"algorithm.name=md-gan", "algorithm.name=cyclic"}) {
    const Settings settings = small_run({algorithm});
    const Summary with = Trainer(settings, stripes(/*with_masks=*/true)).fit();
    const Summary without = Trainer(small_run({algorithm, "teacher.steps=0"}), stripes(/*with_masks=*/false)).fit();
    EXPECT_EQ(with.weights_hash, without.weights_hash);
    EXPECT_DOUBLE_EQ(with.comm_stats.flops() - without.comm_stats.flops(),
                     teacher_flops(settings, shape_of(stripes(true))));
  }
}

TEST(Teacher, ThePlanSkipsNoRound) {
  const DataShape data = shape_of(stripes(true));
  const Settings settings = small_run({"run.iterations=701", "teacher.steps=130", "algorithm.swap_epochs=0"});
  const nlohmann::json skipping = plan(settings, data), whole = plan(settings, data, /*every_iteration=*/true);
  EXPECT_EQ(skipping["traffic"]["total"]["teachers"]["messages"], 7 * 2 * 4);
  EXPECT_EQ(skipping["flops"], whole["flops"]);
}

TEST(Teacher, RefusesWhatItCannotLearnFrom) {
  const auto start = [](const char* assignment) {
    return [=] { Trainer(small_run({assignment}), stripes(/*with_masks=*/false)); };
  };
  expect_refused({{"neither masks nor classes", start("gan.conditional=no"), "a teacher needs", ErrorCode::kUsage}});
}

/// Returns a generator that is hardly trained, so that its teacher rejects many samples.
Generator with_teacher(bool with_masks) {
  Trainer trainer(small_run({"teacher.steps=30"}), stripes(with_masks));
  trainer.fit();
  return trainer.generator();
}

TEST(Teacher, RejectedSamplesAreDrawnAgainWhateverTheChunks) {
  Generator generator = with_teacher(/*with_masks=*/false);
  const std::vector<int32_t> wanted = generator.spec().typical_labels(60);
  SampleAnnotations once, again, last;
  const std::vector<uint8_t> first = generator.images(wanted, 1, RandomStream::kSampling, 0, &once);
  generator.set_attempts(4);
  const std::vector<uint8_t> images = generator.images(wanted, 1, RandomStream::kSampling, 0, &again);
  int64_t replaced = 0;
  for (size_t i = 0, size = kSide * kSide; i < wanted.size(); ++i) {
    const bool is_new = !std::equal(&first[i * size], &first[i * size] + size, &images[i * size]);
    EXPECT_EQ(is_new, once.labels[i] != wanted[i] && again.labels[i] == wanted[i]) << i;
    const auto soft = std::span(again.soft_labels).subspan(3 * i, 3);
    EXPECT_EQ(std::ranges::max_element(soft) - soft.begin(), again.labels[i]);
    replaced += is_new;
  }
  EXPECT_GT(replaced, 0);

  generator.sample({wanted.begin() + 41, wanted.end()}, 1, RandomStream::kSampling, 0, /*first=*/41);
  generator.append_annotations(last);
  EXPECT_EQ(last.soft_labels, std::vector(again.soft_labels.begin() + 3 * 41, again.soft_labels.end()));
  generator.set_latents(generator.draw_latents(wanted, 1));
  EXPECT_EQ(generator.images(wanted, 2, RandomStream::kSampling, 0), images);
}

TEST(Teacher, ItsFileMustFitTheGenerator) {
  const ScratchFolder folder;
  const std::string model = folder / "generator.safetensors", file = folder / kTeacherFile;
  const auto open = [&] { return Generator::open(open_device("cpu", 1), model); };
  const auto annotate = [](Generator generator) {
    SampleAnnotations annotations;
    generator.images({0, 1, 2}, 1, RandomStream::kSampling, 0, &annotations);
    return annotations;
  };
  Generator trained = with_teacher(/*with_masks=*/true);
  const std::shared_ptr<Teacher> teacher = trained.teacher();
  trained.save(model);
  const SampleAnnotations alone = annotate(open());
  EXPECT_EQ(alone.labels, (std::vector{0, 1, 2}));
  EXPECT_TRUE(alone.soft_labels.empty() && !alone.masks);

  teacher->save(file, trained.spec().provenance);
  const SampleAnnotations expected = annotate(std::move(trained)), loaded = annotate(open());
  EXPECT_EQ(loaded.soft_labels, expected.soft_labels);
  EXPECT_TRUE(std::ranges::equal(*loaded.masks, *expected.masks));

  const auto after = [&](std::function<void()> change) { return [=] { change(), open(); }; };
  const auto data = ErrorCode::kData;
  expect_refused(
      {{"a changed byte", after([&] { std::fstream(file).seekp(-1000, std::ios::end).write("agon", 4); }),
        "cannot load the teacher", data},
       {"another task", after([&] { with_teacher(false).teacher()->save(file, ""); }), "expected a teacher for", data},
       {"other data", after([&] { teacher->save(file, "{}"); }), "was trained on other data", data},
       {"another kind", after([&] { with_teacher(false).save(file); }), "expected the teacher.safetensors", data}});
}

TEST(Teacher, SpoiledWeightsGiveNoNan) {
  const auto device = open_device("cpu", 1);
  const SupervisedTask task{{kSide, kSide, 1}, 3};
  const auto network = task.network("teacher");
  GeneratorWeights weights{std::vector(network->parameters(), 1e30f), std::vector(network->state(), 1.f)};
  const std::vector<float> logits = Teacher(device, task, weights).logits(std::vector(kSide * kSide, 1.f)).classes;
  EXPECT_EQ(soft_labels_of(logits), std::vector(3, 1.f / 3));
  weights.weights[5] = NAN;
  EXPECT_THROW(Teacher(device, task, weights), Error);
}

TEST(TypicalLabels, EveryPrefixFollowsTheFrequencies) {
  GeneratorSpec spec{{.classes = 4}};
  EXPECT_EQ(spec.typical_labels(6), (std::vector{0, 1, 2, 3, 0, 1}));
  spec.class_frequencies = {0.001, 0.7, 0, 0.299};
  std::vector<double> counts(4);
  for (double drawn = 0; const int32_t label : spec.typical_labels(3000)) {
    ++counts[label], ++drawn;
    for (size_t y = 0; y < counts.size(); ++y) ASSERT_NEAR(counts[y], drawn * spec.class_frequencies[y], 1.5) << drawn;
  }
  EXPECT_EQ(counts[2], 0);
}

}  // namespace teacher_test
}  // namespace agon
