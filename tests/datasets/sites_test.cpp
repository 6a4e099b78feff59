// Site datasets: worker numbering, compatibility checks, run manifests and checkpoint parts.
#include "datasets/sites.h"

#include "algorithms/core/gan_config.h"
#include "algorithms/core/registry.h"
#include "datasets/commands.h"
#include "datasets/packed.h"
#include "engine/comm/threads.h"
#include "engine/distributed/batch.h"
#include "engine/text.h"
#include "tests/support/training.h"
#include "tools/sites/registration.h"
#include "tools/sites/shared_settings.h"

namespace agon::training {
namespace sites_test {

using namespace app;

/// Returns `count` gray images of side x side pixels with alternating labels.
DataSource images(int64_t count, int64_t side = 4, std::vector<std::string> names = {"cat", "dog"}) {
  const auto pixels = std::make_shared<std::string>(counting(static_cast<size_t>(count * side * side)));
  DatasetContents contents{.name = "made",
                           .count = count,
                           .channels = 1,
                           .height = side,
                           .width = side,
                           .images = reinterpret_cast<const uint8_t*>(pixels->data()),
                           .class_names = names,
                           .storage = pixels};
  for (int64_t i = 0; i < count && !names.empty(); ++i) contents.labels.push_back(static_cast<int32_t>(i % 2));
  return {.train = Dataset(std::move(contents))};
}

/// A run that partitions a dataset equals a run over sites that hold the same shards.
TEST(Sites, MatchEquivalentPartition) {
  const ScratchFolder folder;
  const Settings settings = settings_of(kRing, {"world.workers=12", "run.iterations=30", "data.partition=quantity"});
  const DataSource all = data_of(settings, 2000);
  split(all.train, folder.path(), 12, config_of(settings).data.partition);
  const DataSource sites = sites_data_source(load_sites(folder.path()), &all);
  EXPECT_EQ(sites.sites->metadata()[2].site, "worker-2");
  EXPECT_EQ(sites.sites->site_of(11), "worker-11");

  Trainer central(settings, all), federated(settings_of(kRing, {"run.iterations=30", "world.workers=3"}), sites);
  EXPECT_EQ(federated.settings().integer("world.workers"), 12);
  EXPECT_EQ(federated.context().gan().shard_sizes, central.context().gan().shard_sizes);
  EXPECT_NE(federated.context().shards().size(0), federated.context().shards().size(1));
  const Summary expected = central.fit(), found = federated.fit();
  EXPECT_EQ(found.weights_hash, expected.weights_hash);
  EXPECT_EQ(found.comm_stats.to_json(), expected.comm_stats.to_json());
  EXPECT_EQ(plan(settings, shape_of(sites))["traffic"]["total"], expected.comm_stats.to_json());
}

TEST(Sites, HaveOneWorkerPerFile) {
  const ScratchFolder folder;
  split(images(40).train, folder / "b", 3, {});
  split(images(10).train, folder / "a", 1, {});
  write_packed(folder / "c.safetensors", images(7).train, "train");
  write_packed(folder / "c-test.safetensors", images(5).train, "test");
  const Sites sites(load_sites(folder.path()));
  ASSERT_EQ(sites.metadata().size(), 3u);
  std::vector<int64_t> sizes;
  for (const std::vector<int64_t>& classes : sites.all().workers) sizes.push_back(classes.at(0) + classes.at(1));
  EXPECT_EQ(sizes, (std::vector<int64_t>{10, 13, 13, 13, 7}));
  EXPECT_EQ(sites.site_of(3), "b");
  EXPECT_EQ(sites.local_dataset().count(), 10 + 39 + 7);

  // A dataset without class names may have more classes than one with names.
  const uint8_t pixels[2] = {};
  const auto labeled = [&](int32_t last, std::vector<std::string> names) {
    return Dataset({.name = "made",
                    .count = 2,
                    .channels = 1,
                    .height = 1,
                    .width = 1,
                    .images = pixels,
                    .labels = {0, last},
                    .class_names = std::move(names)});
  };
  std::filesystem::create_directory(folder / "few");
  write_packed(folder / "few/a.safetensors", labeled(1, {"0", "1"}), "train");
  write_packed(folder / "few/b.safetensors", labeled(3, {}), "train");
  EXPECT_EQ(Sites(load_sites(folder / "few")).local_dataset().classes(), 4);

  // Remote sites contribute the same metadata, but no samples.
  std::vector<Site> remote;
  for (const DatasetMetadata& site : sites.metadata())
    remote.push_back({DatasetMetadata::from_json(site.to_json()), {}});
  remote[1] = load_site(folder / "b");
  const Sites at_b(std::move(remote));
  EXPECT_EQ(at_b.all().to_json(), sites.all().to_json());
  EXPECT_EQ(at_b.local_dataset().count(), 39);
  EXPECT_TRUE(at_b.partition().shards[0].empty());
  EXPECT_EQ(at_b.partition().shards[1].size(), 13u);
}

TEST(Sites, MatchClassesByName) {
  const uint8_t pixels[3] = {};
  const auto site = [&](const char* name, std::vector<std::string> classes) {
    return make_site(name, {Dataset({.count = 3,
                                     .channels = 1,
                                     .height = 1,
                                     .width = 1,
                                     .images = pixels,
                                     .labels = {0, 0, 1},
                                     .class_names = std::move(classes)})});
  };
  const Site a = site("a", {"normal", "covid"}), b = site("b", {"pneumonia", "normal"});
  const Sites both({b, a});
  EXPECT_EQ(both.all().class_names, (std::vector<std::string>{"covid", "normal", "pneumonia"}));
  EXPECT_EQ(both.all().workers, (std::vector<std::vector<int64_t>>{{1, 2, 0}, {0, 1, 2}}));
  EXPECT_EQ(both.local_dataset().labels(), (std::vector<int32_t>{1, 1, 0, 2, 2, 1}));
  EXPECT_NE(Sites({a, site("b", {"asthma", "normal"})}).all().checksum, both.all().checksum);

  const Sites at_b({Site{a.metadata}, b});
  EXPECT_EQ(at_b.all().to_json(), both.all().to_json());
  EXPECT_EQ(at_b.local_dataset().labels(), (std::vector<int32_t>{2, 2, 1}));
  EXPECT_EQ(at_b.local_dataset().images(), pixels) << "not copied";
  EXPECT_EQ(Sites({a, site("b", {"normal", "covid"})}).all().class_names, a.metadata.class_names)
      << "a common order stays";
}

TEST(Sites, RejectIncompatibleData) {
  const ScratchFolder folder;
  const auto both = [&](const char* name, const DataSource& other) {
    return [path = folder / name, other] {
      std::filesystem::create_directory(path);
      write_packed(path + "/a.safetensors", images(20).train, "train");
      write_packed(path + "/b.safetensors", other.train, "train");
      sites_data_source(load_sites(path), nullptr);
    };
  };
  const auto parse = [](const char* text) { return [text] { DatasetMetadata::from_json(text); }; };
  expect_refused({
      {"size", both("size", images(20, 5)),
       "expected labeled images of 1 x 4 x 4 as in site a, found labeled images of 1 x 5 x 5 in site b"},
      {"no labels", both("labels", images(20, 4, {})), "found unlabeled images"},
      {"another spelling", both("classes", images(20, 4, {"dog", "Cat"})),
       "found the class \"cat\" in site a, but \"Cat\" in site b"},
      {"numbers for names", both("numbers", images(20, 4, {"0", "1"})), "found only numbers in site b"},
      {"other evaluation data",
       [&] {
         const DataSource ring = data_of(settings_of(kRing, {}));
         sites_data_source({load_site(folder / "size/a.safetensors")}, &ring);
       },
       "expected labeled points of 2 x 1 x 1 as in the evaluation data"},
      {"missing folder", [&] { load_sites(folder / "none"); }, "cannot read the folder"},
      {"unknown pixel property",
       parse(R"({"site":"a","shape":[1,4,4],"points":false,"classes":[],"workers":[[5]],"pixels":"{\"x\":1}"})"),
       "only the properties"},
      {"a window without width",
       parse(
           R"({"site":"a","shape":[1,4,4],"points":false,"classes":[],"workers":[[5]],"pixels":"{\"window\":[1,1]}"})"),
       "a finite width"},
      {"no JSON", parse("{"), "invalid dataset metadata"},
      {"no samples", parse(R"({"site":"a","shape":[1,4,4],"points":false,"classes":[],"workers":[],"checksum":1})"),
       "invalid dataset metadata"},
      {"negative",
       parse(R"({"site":"a","shape":[1,4,4],"points":false,"classes":[],"workers":[[5],[-1]],"checksum":1})"),
       "invalid dataset metadata"},
  });
}

TEST(Sites, NeedNoDataAtTheServer) {
  const ScratchFolder folder;
  const Settings settings = settings_of(kRing, {"run.iterations=4", "run.evaluate_every=4"});
  split(data_of(settings).train, folder.path(), 2, {});
  Trainer trainer(settings, sites_data_source(load_sites(folder.path()), nullptr));
  const Summary summary = trainer.fit();
  ASSERT_TRUE(summary.scores);
  EXPECT_NE(summary.scores->note.find("no evaluation data"), std::string::npos);

  // A site with fewer samples than a batch repeats them.
  EXPECT_EQ(Trainer(settings_of(kRing, {"algorithm.batch_size=250", "run.iterations=2"}),
                    sites_data_source(load_sites(folder.path()), nullptr))
                .fit()
                .iterations,
            2);
}

/// A site that claims two billion samples must not postpone the first round, outweigh the others or end the run.
TEST(Sites, CountWithAtMostTenTimesTheMedian) {
  const auto site = [](const char* name, int64_t count) {
    const Schema points{.sample = {1, 1, 2}, .classes = 2, .class_names = {"a", "b"}, .is_float = true};
    return Site{{points, name, {{count / 2, count / 2}}, /*checksum=*/0, {0}}};
  };
  const DataShape data =
      shape_of(sites_data_source({site("a", 200), site("b", 400), site("c", 2'000'000'000)}, nullptr));
  const Settings fl_gan = settings_of(
      kRing, {"algorithm.name=fl-gan", "algorithm.batch_size=10", "algorithm.round_epochs=1", "world.workers=3"});
  EXPECT_EQ(dry_run(fl_gan, data), (200 + 400 + 4000) / 3 / 10);
  EXPECT_NEAR(TrainContext(fl_gan, data).gan().sample_counts({2}).front(), 4000, 1e-6);
  EXPECT_NO_THROW(dry_run(settings_of(kRing, {"algorithm.scatter=class-aware", "world.workers=3"}), data));
  expect_refused({{"incomplete settings", [&] { dry_run(settings_of(kRing, {"world.workers=4"}), data); },
                   "expected the 3 workers of the sites", ErrorCode::kUsage}});
  EXPECT_EQ(Sites({site("a", 2), site("b", 1000)}).count_scales(), (std::vector<double>{1, 1}));
}

TEST(Sites, RefuseToSimulateAttacks) {
  const Settings settings = settings_of(kRing, {"algorithm.byzantine_workers=1"});
  expect_refused({{"server", [&] { check_can_share(settings); }, "would make real sites attack", ErrorCode::kUsage},
                  {"site", [&] { settings_from_server("algorithm.byzantine_workers = 1", "the server"); },
                   "would make real sites attack", ErrorCode::kUsage}});
}

/// A malicious server must not be able to change how a site indexes its own data.
TEST(Sites, RejectForgedManifests) {
  using nlohmann::json;
  const ScratchFolder folder;
  const Settings settings = settings_of(kRing, {});
  const DataSource ring = data_of(settings, 600);
  split(ring.train, folder / "b", 2, {});
  const Site own = load_site(folder / "b");  // rank 2, workers 1 and 2
  DatasetMetadata other = own.metadata;
  other.site = "a", other.workers.resize(1), other.checksums = {1};
  const json honest = json::parse(make_manifest({other, own.metadata}, settings, false).to_json());

  const auto join = [&](std::string manifest, int rank = 2) {
    return [&own, manifest, rank] { make_run_setup(RunManifest::from_json(manifest), own, rank, "cpu"); };
  };
  const auto with_field = [&](const char* field, const json& value) {
    json manifest = honest;
    manifest[field] = value;
    return join(manifest.dump());
  };
  const auto with_setting = [&](const char* assignment) {
    Settings forged = settings_from_server(honest["settings"], "the manifest");
    forged.set(assignment);
    return with_field("settings", shared_toml(forged));
  };
  const auto with_entries = [&](std::vector<size_t> entries, const std::function<void(DatasetMetadata&)>& forge) {
    std::vector<DatasetMetadata> sites = {other, own.metadata};
    for (const size_t entry : entries) forge(sites[entry]);
    return with_field("sites", json::array({sites[0].to_json(), sites[1].to_json()}));
  };
  const auto receive = [&](std::string manifest) {
    return [&own, manifest] {
      run_as_processes(2, [&](std::shared_ptr<Communicator> processes) {
        if (processes->rank() == 0)
          processes->broadcast(manifest);
        else
          make_run_setup(receive_manifest(*processes), own, 1, "cpu");
      });
    };
  };
  const auto shrink = [](DatasetMetadata& site) { site.sample.channels = 1; };
  const auto swap_classes = [](DatasetMetadata& site) { std::swap(site.class_names[0], site.class_names[1]); };
  const auto drop_labels = [](DatasetMetadata& site) {
    site.set_classes({});
    for (std::vector<int64_t>& counts : site.workers) counts = {300};
  };
  const auto add_worker = [](DatasetMetadata& site) {
    site.workers.push_back(site.workers[0]);
    site.checksums.push_back(site.checksums[0]);
  };

  EXPECT_NO_THROW(join(honest.dump())());
  expect_refused({
      {"shape", with_entries({0, 1}, shrink), "expected shape = [2,1,1], got [1,1,1]"},
      {"dtype", with_entries({0, 1}, [](DatasetMetadata& site) { site.is_float = false; }),
       "expected points = true, got false"},
      {"count", with_entries({1}, [](DatasetMetadata& site) { site.workers[0][0] += 1000000; }), "expected workers ="},
      {"extra worker", with_entries({1}, add_worker), "manifest for site b"},
      {"class mapping", with_entries({0, 1}, swap_classes), "expected classes ="},
      {"no labels", with_entries({0, 1}, drop_labels), "expected classes ="},
      {"missing entry", with_entries({1}, [](DatasetMetadata& site) { site.site = "c"; }), "expected 1 entry, got 0"},
      {"duplicate entry", with_entries({0}, [](DatasetMetadata& site) { site.site = "b"; }), "expected 1 entry, got 2"},
      {"no entries", with_field("sites", json::array()), "expected 1 entry, got 0"},
      {"shape of the first site", with_entries({0}, shrink), "points of 2 x 1 x 1 in site b"},
      {"world size", with_setting("world.workers=4"), "expected world.workers = 3, got 4"},
      {"no placement", with_setting("world.ranks=[]"), "expected 3 entries in world.ranks, got 0"},
      {"foreign worker", with_setting("world.ranks=[2,2,2]"), "expected world.ranks[0] other than 2, got 2"},
      {"own worker elsewhere", with_setting("world.ranks=[1,2,1]"), "expected world.ranks[2] = 2, got 1"},
      {"rank of the server", join(honest.dump(), 0), "rank 0 is the server"},
      {"invalid JSON", receive("{"), "malformed"},
      {"not an object", receive("[]"), "malformed"},
      {"invalid error", receive(R"({"error": 1})"), "malformed"},
      {"invalid entry", with_field("sites", json::array({"{}"})), "malformed"},
      {"type of sites", with_field("sites", 1), "malformed"},
      {"type of settings", with_field("settings", 1), "malformed"},
      {"type of resumes", with_field("resumes", "yes"), "malformed"},
      {"generator of another shape",
       [&] {
         RunSetup run = make_run_setup(RunManifest::from_json(honest.dump()), own, 2, "cpu");
         run.settings.set(R"(generator.layers=["linear 1"])");
         TrainContext(run.settings, run.data);
       },
       "but the data are", ErrorCode::kUsage},
  });
}

/// A site that resumes or rejoins receives the run's state from the server, and indexes its buffers with it.
TEST(Sites, RejectForgedState) {
  const Settings settings = settings_of(kRing, {"world.workers=3"});
  TrainContext context(settings, shape_of(data_of(settings, 600)));
  World& world = context.world();
  std::vector<int64_t> steps(3);
  context.state().add_per_worker("steps", steps);
  expect_refused({
      {"alive",
       [&] {
         world.set_alive({0, 1000000});
       },
       "expected distinct worker IDs from 0 to 2"},
      {"negative owner", [&] { world.set_owners({-5}); }, "expected distinct worker IDs"},
      {"repeated owner",
       [&] {
         world.set_owners({1, 1});
       },
       "expected distinct worker IDs"},
      {"no owner", [&] { world.set_owners({}); }, "expected at least one worker"},
      {"iteration", [&] { world.rng().set_iteration(-1); }, "expected an iteration"},
      {"step counts",
       [&] {
         context.state().restore(nlohmann::json{{"steps", {0}}});
       },
       "expected a list of 3 values, got [0] at /steps"},
      {"nesting", [] { parse_untrusted_json(std::string(1000000, '[') + std::string(1000000, ']')); }, "levels"},
      {"run ID", [] { RunOffer::from_json(R"({"run": "../x", "settings": "", "others": [], "missing_sites": 0})"); },
       "not a hexadecimal"},
  });
  EXPECT_EQ(one_line("a\x1b[2J\u009b\n\u00e9"), "a?[2J??\u00e9");
}

TEST(Sites, CheckSizesBeforeIndexingData) {
  const std::shared_ptr<Device> device = open_device("cpu");
  const Dataset data = images(4).train;
  using Counts = std::vector<std::vector<int64_t>>;
  const auto shards = [&](std::vector<int32_t> indices, Counts counts) {
    Partition partition;
    partition.shards.push_back(std::move(indices));
    return Shards(device, data, partition, std::move(counts));
  };
  const auto site = [&](int64_t side, Counts counts) {
    const DatasetMetadata metadata{
        {.sample = {side, side, 1}, .classes = 2, .class_names = {"cat", "dog"}}, "a", std::move(counts)};
    sites_data_source({Site{metadata, {data}}}, nullptr);
  };
  const BatchBuffer small(device, 1, 2, {2, 2, 1}, /*labeled=*/true);
  expect_refused({
      {"workers",
       [&] {
         shards({0, 1}, {{1, 1}, {1, 1}});
       },
       "expected class counts for 1 workers, got 2"},
      {"count",
       [&] {
         shards({0, 1}, {{1, 9}});
       },
       "expected 2 samples in 2 classes, got 10 in 2"},
      {"index",
       [&] {
         shards({0, 4}, {{1, 1}});
       },
       "expected sample indices in [0, 4), got 4"},
      {"buffer",
       [&] {
         shards({0, 1}, {{1, 1}}).sample({}, 1, small.view());
       },
       "expected a batch buffer"},
      {"shape in metadata",
       [&] {
         site(2, {{2, 2}});
       },
       "1 x 2 x 2 in the metadata of site a"},
      {"workers in metadata",
       [&] {
         site(4, {{2, 2}, {2, 2}});
       },
       "expected 1 workers, got 2"},
  });
}

/// Simulates a site's connection that breaks after `exchanges` exchanges. The server completes the next exchange, but
/// the site sees it fail.
class BreakingCommunicator final : public Communicator {
 public:
  BreakingCommunicator(std::shared_ptr<Communicator> inner, int exchanges)
      : inner_(std::move(inner)), remaining_(exchanges) {}
  std::string name() const override { return inner_->name(); }
  int rank() const override { return inner_->rank(); }
  int size() const override { return inner_->size(); }
  void exchange(std::span<const Outgoing> out, std::span<const Incoming> in) override {
    if (remaining_ >= 0) inner_->exchange(out, in);
    if (--remaining_ < 0) throw RootFailure(ErrorCode::kRun, "lost the connection to the server");
  }
  void abort(int exit_code) override { std::_Exit(exit_code); }

 private:
  std::shared_ptr<Communicator> inner_;
  int remaining_;
};

/// Runs a server and three sites as threads, each with its own data and checkpoint folder.
class ThreadedSites {
 public:
  explicit ThreadedSites(const Settings& settings) : settings_(settings) {
    const DataSource all = data_of(settings, 600);
    const Partition parts =
        partition(all.train.labels(), 600, all.train.classes(), 4, {.kind = "quantity", .alpha = 5});
    // Ranks are not in name order, and site b has two workers.
    for (const auto& [name, worker] : std::map<std::string, size_t>{{"a", 0}, {"b/0", 1}, {"b/1", 2}, {"c", 3}}) {
      const std::filesystem::path file = folder_ / ("data/" + name + ".safetensors");
      std::filesystem::create_directories(file.parent_path());
      write_packed(file, all.train, "train", &parts.shards[worker]);
    }
  }

  std::string as_one_process() const {
    return result_of(Trainer(settings_, sites_data_source(load_sites(folder_ / "data"), &eval_data_)).fit());
  }
  std::string train(const std::vector<std::string>& overrides = {}, bool resumes = false,
                    std::optional<int> breaks_after = {}) const {
    const std::vector<std::string> paths = {"", "b", "c.safetensors", "a.safetensors"};
    Settings settings = settings_;
    for (const std::string& assignment : overrides) settings.set(assignment);
    std::string result;
    run_as_processes(4, [&](std::shared_ptr<Communicator> processes) {
      const int rank = processes->rank();
      if (breaks_after && rank == 2) processes = std::make_shared<BreakingCommunicator>(processes, *breaks_after);
      Site own;
      if (rank > 0) own = load_site(folder_ / ("data/" + paths[rank]));
      const auto manifest = [&] {
        std::vector<DatasetMetadata> sites;
        for (size_t site = 1; site < paths.size(); ++site)
          sites.push_back(load_site(folder_ / ("data/" + paths[site])).metadata);
        return make_manifest(sites, settings, resumes);
      };
      const RunSetup run = rank == 0 ? make_run_setup(broadcast_manifest(*processes, manifest), eval_data_)
                                     : make_run_setup(receive_manifest(*processes), own, rank, test_device_name());
      int64_t samples = 0;
      for (const Dataset& data : own.data) samples += data.count();
      EXPECT_EQ(run.data.sites->local_dataset().count(), samples);
      Trainer trainer(run.settings, run.data, processes);
      trainer.set_checkpoint_folder(folder_ / fmt::format("checkpoints-{}", rank));
      EXPECT_EQ(run.resumes && trainer.resume(), resumes);
      const Summary summary = trainer.fit();
      if (rank == 0) result = result_of(summary);
    });
    return result;
  }

  const ScratchFolder& folder() const { return folder_; }

 private:
  static std::string result_of(const Summary& summary) {
    return summary.weights_hash + (summary.scores ? summary.scores->to_json().dump() : "");
  }

  const Settings settings_;
  const DataSource eval_data_ = data_of(settings_);  // only on the server
  const ScratchFolder folder_;
};

TEST(Sites, MatchSingleProcessBitwise) {
  for (const auto& [name, kind] : algorithm_kinds()) {
    if (name == "standalone" || name == "local") continue;  // Their generators do not leave the sites.
    SCOPED_TRACE(name);
    std::vector<std::string> overrides = kind.check_overrides;
    overrides.insert(overrides.end(),
                     {"algorithm.name=" + name, "run.iterations=6", "algorithm.batch_size=8", "run.evaluate_every=6"});
    if (std::ranges::count(kind.options, "algorithm.round_iterations", &Settings::Option::key) > 0)
      overrides.emplace_back("algorithm.round_iterations=2");
    const ThreadedSites run(settings_of(kRing, overrides));
    EXPECT_EQ(run.train(), run.as_one_process());
  }
}

TEST(Sites, StoreTheirOwnCheckpointParts) {
  const ThreadedSites run(settings_of(kRing, {"run.iterations=20", "run.checkpoint_every=4", "run.evaluate_every=0",
                                              "algorithm.batch_size=8", "algorithm.swap_epochs=0.1"}));
  run.train({"run.iterations=10"});
  const auto files = [&](int rank) {
    std::set<std::string> names;
    for (const auto& entry : std::filesystem::directory_iterator(run.folder() / fmt::format("checkpoints-{}", rank)))
      names.insert(entry.path().filename());
    return names;
  };
  EXPECT_EQ(files(0), (std::set<std::string>{"iteration-000000008.safetensors", "iteration-000000010.safetensors"}));
  EXPECT_TRUE(files(2).contains("iteration-000000010.part-2-of-4.safetensors"));
  EXPECT_LE(files(2).size(), 3u);
  EXPECT_EQ(run.train({}, /*resumes=*/true), run.as_one_process());
}

TEST(Sites, ResumeAfterServerFailureAtAnyExchange) {
  const Settings settings = settings_of(kRing, {"run.iterations=4", "run.evaluate_every=0", "algorithm.batch_size=8"});
  const std::string expected = ThreadedSites(settings).as_one_process();
  int exchanges = 0;
  for (bool broke = true; broke; ++exchanges) {
    const ThreadedSites run(settings);
    run.train({"run.iterations=1"});
    try {
      run.train({"run.iterations=2"}, /*resumes=*/true, exchanges);
      broke = false;
    } catch (const RootFailure&) {
    }
    EXPECT_EQ(run.train({}, /*resumes=*/true), expected) << "after " << exchanges << " exchanges";
  }
  EXPECT_GT(exchanges, 10);
}

/// The last checkpoint is rewritten after the final evaluation.
TEST(Sites, KeepCheckpointIfRewriteFails) {
  const ThreadedSites run(settings_of(
      kRing, {"run.iterations=4", "run.evaluate_every=4", "algorithm.batch_size=8", "world.screening=off"}));
  run.train({"run.iterations=2"});
  const std::string obstacle = run.folder() / "checkpoints-2/.iteration-000000002.part-2-of-4.safetensors.partial";
  std::filesystem::create_directories(obstacle + "/in-the-way");
  EXPECT_THROW(run.train({"run.iterations=2"}, /*resumes=*/true), Error);
  std::filesystem::remove_all(obstacle);
  EXPECT_EQ(run.train({}, /*resumes=*/true), run.as_one_process());
}

}  // namespace sites_test
}  // namespace agon::training
