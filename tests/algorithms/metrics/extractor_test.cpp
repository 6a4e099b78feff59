// Tests the feature extractor and its cache.
#include "algorithms/metrics/extractor.h"

#include <gtest/gtest.h>

#include <atomic>
#include <cmath>
#include <cstdlib>
#include <cstring>
#include <filesystem>
#include <nlohmann/json.hpp>
#include <thread>

#include "engine/io/files.h"
#include "engine/io/safetensors.h"
#include "tests/algorithms/metrics/strokes_extractor.h"
#include "tests/support/data_files.h"

namespace agon {
namespace extractor_test {

/// Sets an environment variable for the lifetime of this object.
class ScopedEnv {
 public:
  ScopedEnv(const char* name, const std::string& value) : name_(name) {
    if (const char* old = std::getenv(name)) {
      old_ = old;
      had_ = true;
    }
    setenv(name, value.c_str(), 1);
  }
  ~ScopedEnv() { had_ ? setenv(name_, old_.c_str(), 1) : unsetenv(name_); }
  ScopedEnv(const ScopedEnv&) = delete;
  ScopedEnv& operator=(const ScopedEnv&) = delete;

 private:
  const char* name_;
  std::string old_;
  bool had_ = false;
};

DataSource few_strokes() {
  return {part(strokes().train, index_range(0, 100)), part(*strokes().test, index_range(0, 100))};
}

/// Returns a dataset of 8x8 images, on which training is fast.
DataSource tiny_images() {
  const Dataset all = part(strokes().train, index_range(0, 100));
  return {Dataset({.name = "tiny",
                   .count = all.count(),
                   .channels = 1,
                   .height = 8,
                   .width = 8,
                   .images = strokes().train.images(),
                   .labels = all.labels()}),
          std::nullopt};
}

/// Returns a barely trained feature extractor.
FeatureExtractor& small_extractor() {
  static FeatureExtractor extractor = train_extractor(cpu(), few_strokes(), {.epochs = 1, .batch = 10});
  return extractor;
}

TEST(Learning, ExtractorClassifiesStrokes) {
  const ExtractorCard& card = strokes_extractor().card();
  EXPECT_GT(card.accuracy, 0.97);
  EXPECT_EQ(card.tested, 1000);
  EXPECT_EQ(card.tested_on, "test");
  EXPECT_EQ(card.classes, 10);
  EXPECT_EQ(card.checksum, strokes().train.checksum());
  EXPECT_DOUBLE_EQ(strokes_extractor().accuracy(*strokes().test), card.accuracy);
}

TEST(FeatureExtractor, ReportsProgressAndTrainsDeterministically) {
  const DataSource few{part(strokes().train, index_range(0, 100)), std::nullopt};
  std::vector<ExtractorProgress> reports;
  const FeatureExtractor first = train_extractor(cpu(), few, {.epochs = 10, .batch = 10},
                                                 [&](const ExtractorProgress& p) { reports.push_back(p); });
  ASSERT_EQ(reports.size(), 2u);
  EXPECT_EQ(reports[0].step, 50);
  EXPECT_EQ(reports[1].step, 100);
  EXPECT_EQ(reports[1].steps, 100);
  EXPECT_LT(reports[1].loss, reports[0].loss / 2);
  EXPECT_EQ(first.card().tested_on, "train") << "there is no test split";
  EXPECT_EQ(first.card().tested, 100);

  EXPECT_EQ(train_extractor(cpu(), few, {.epochs = 10, .batch = 10}).hash(), first.hash());
  EXPECT_NE(train_extractor(cpu(), few, {.epochs = 10, .batch = 10, .seed = 2}).hash(), first.hash());
}

TEST(FeatureExtractor, SurvivesSaveAndOpen) {
  const ScratchFolder folder;
  FeatureExtractor& extractor = small_extractor();
  extractor.save(folder / "extractor.safetensors");
  FeatureExtractor opened = FeatureExtractor::open(cpu(), folder / "extractor.safetensors");
  EXPECT_EQ(opened.hash(), extractor.hash());
  EXPECT_EQ(opened.card().accuracy, extractor.card().accuracy);
  EXPECT_EQ(opened.card().source, extractor.card().source);
  EXPECT_EQ(opened.card().checksum, extractor.card().checksum);
  EXPECT_EQ(opened.card().tested, extractor.card().tested);
  const auto images = images_of(*strokes().test, index_range(0, 250));
  const FeatureExtractor::Output a = extractor.extract(images, 250), b = opened.extract(images, 250);
  EXPECT_EQ(a.logits, b.logits);
  EXPECT_EQ(a.features, b.features);
}

TEST(FeatureExtractor, OutputDoesNotDependOnTheBatch) {
  FeatureExtractor& extractor = small_extractor();
  const FeatureExtractor::Output many = extractor.extract(images_of(*strokes().test, index_range(0, 130)), 130);
  const FeatureExtractor::Output one = extractor.extract(images_of(*strokes().test, index_range(129, 1)), 1);
  for (int64_t c = 0; c < one.classes; ++c) EXPECT_NEAR(one.logits[c], many.logits[129 * many.classes + c], 1e-4);
}

TEST(FeatureExtractor, FeaturesAreTheInputOfTheLastLayer) {
  // Recompute the logits from the features and the saved last layer, in PyTorch's layout [out, in].
  const ScratchFolder folder;
  FeatureExtractor& extractor = small_extractor();
  extractor.save(folder / "extractor.safetensors");
  const SafetensorsFile file = SafetensorsFile::open(folder / "extractor.safetensors");
  const auto layers = nlohmann::json::parse(nlohmann::json::parse(file.metadata("card"))["layers"].get<std::string>());
  const std::string last = std::to_string(layers.size() - 1);
  const FeatureExtractor::Output output = extractor.extract(images_of(*strokes().test, index_range(0, 20)), 20);
  const auto& weight = file.at(last + ".weight", "F32", {10, output.width});
  const auto& bias = file.at(last + ".bias", "F32", {10});
  const auto value = [](const SafeTensor& tensor, int64_t i) {
    float v;
    std::memcpy(&v, tensor.data + i * 4, 4);
    return static_cast<double>(v);
  };
  for (int64_t i = 0; i < 20; ++i)
    for (int64_t c = 0; c < 10; ++c) {
      double logit = value(bias, c);
      for (int64_t f = 0; f < output.width; ++f)
        logit += value(weight, c * output.width + f) * output.features[i * output.width + f];
      EXPECT_NEAR(output.logits[i * 10 + c], logit, 1e-4) << "image " << i << ", class " << c;
    }
}

TEST(FeatureExtractor, RejectsInvalidFiles) {
  const ScratchFolder folder;
  const std::string good = folder / "good.safetensors";
  small_extractor().save(good);
  const std::string bytes = read_text(good);
  std::string flipped = bytes;
  flipped[flipped.size() - 1000] = static_cast<char>(flipped[flipped.size() - 1000] ^ 0x40);
  SafetensorsWriter other;
  const float number = 1;
  other.add("0.weight", "F32", {1}, &number);
  other.metadata("kind", "agon generator");
  other.write(folder / "other.safetensors");
  SafetensorsWriter strange;
  strange.add("0.weight", "F32", {1}, &number);
  strange.metadata("kind", "agon feature extractor");
  strange.metadata("card", R"({"height": -3})");
  strange.write(folder / "strange.safetensors");

  SafetensorsWriter huge;
  huge.add("0.weight", "F32", {1}, &number);
  huge.metadata("kind", "agon feature extractor");
  huge.metadata("card", R"({"height": 4000000000000, "width": 4000000000000, "channels": 1, "classes": 2,
      "layers": "[\"flatten\", \"linear 2\"]", "source": "", "data_checksum": "", "accuracy": 1, "tested": 1, "tested_on": "test"})");
  huge.write(folder / "huge.safetensors");

  const auto open = [&](const std::string& name) {
    return [&, name] { FeatureExtractor::open(cpu(), folder / name); };
  };
  folder.put("flipped.safetensors", flipped);
  folder.put("short.safetensors", bytes.substr(0, bytes.size() / 2));
  folder.put("text.safetensors", "plain text");
  expect_refused({
      {"flipped bit", open("flipped.safetensors"), "flipped.safetensors"},
      {"half of it", open("short.safetensors"), "short.safetensors"},
      {"text", open("text.safetensors"), "text.safetensors"},
      {"none", open("none.safetensors"), "none.safetensors"},
      {"a generator", open("other.safetensors"), "not a feature extractor"},
      {"no card", open("strange.safetensors"), "cannot parse the metadata"},
      {"a huge image", open("huge.safetensors"), "images of"},
  });
}

TEST(FeatureExtractor, TakesImagesOfAnySize) {
  for (const Shape& shape : {Shape{1, 1, 1}, Shape{3, 5, 2}, Shape{32, 32, 3}, Shape{64, 64, 1}, Shape{70, 9, 1}}) {
    const Dataset images = noise(shape, 6);
    const Dataset labeled({.name = "noise",
                           .count = 6,
                           .channels = shape.channels,
                           .height = shape.height,
                           .width = shape.width,
                           .images = images.images(),
                           .labels = {0, 1, 2, 0, 1, 2}});
    FeatureExtractor extractor = train_extractor(cpu(), {labeled, std::nullopt}, {.epochs = 1, .batch = 3});
    const FeatureExtractor::Output output = extractor.extract(images_of(labeled, index_range(0, 6)), 6);
    EXPECT_EQ(output.classes, 3);
    ASSERT_EQ(output.logits.size(), 18u);
    for (float logit : output.logits) EXPECT_TRUE(std::isfinite(logit)) << shape.text();
  }
}

TEST(FeatureExtractor, DropsPretextLogitsWithFewClasses) {
  const Dataset& all = strokes().train;
  std::vector<int32_t> chosen, labels;
  for (int32_t i = 0; i < 400; ++i)
    if (all.labels()[i] < 2) {
      chosen.push_back(i);
      labels.push_back(all.labels()[i]);
    }
  const Dataset images = part(all, chosen);
  const Dataset data({.name = "zeros and ones",
                      .count = images.count(),
                      .channels = 1,
                      .height = 28,
                      .width = 28,
                      .images = images.images(),
                      .labels = labels});
  FeatureExtractor extractor = train_extractor(cpu(), {data}, {.epochs = 3, .batch = 10});
  EXPECT_EQ(extractor.card().classes, 2);
  EXPECT_FALSE(extractor.card().unlabeled);
  EXPECT_GT(extractor.accuracy(data), 0.95);
}

TEST(FeatureExtractor, LearnsThePretextTaskWithoutLabels) {
  const auto transforms = [](const std::vector<uint8_t>& values, int64_t height) {
    const int64_t size = std::ssize(values);
    const Dataset all = make_pretext_dataset(Dataset(
        {.name = "one", .count = 1, .channels = 1, .height = height, .width = size / height, .images = values.data()}));
    std::vector<std::vector<int>> images;
    for (int64_t i = 0; i < all.count(); ++i) {
      EXPECT_EQ(all.labels()[i], i);
      images.emplace_back(all.images() + i * size, all.images() + (i + 1) * size);
    }
    return images;
  };
  using Image = std::vector<int>;
  const auto wide = transforms({1, 2, 3, 4, 5, 6}, 2), square = transforms({1, 2, 3, 4}, 2),
             dot = transforms({0, 0, 0, 0, 160, 0, 0, 0, 0}, 3);
  ASSERT_EQ(wide.size(), 4u);
  EXPECT_EQ(wide[2], (Image{6, 5, 4, 3, 2, 1}));
  ASSERT_EQ(square.size(), 8u);
  EXPECT_EQ(square[0], (Image{1, 2, 3, 4}));
  EXPECT_EQ(square[2], (Image{3, 1, 4, 2}));  // clockwise
  EXPECT_EQ(square[4], (Image{4, 3, 2, 1}));
  EXPECT_EQ(square[6], (Image{2, 4, 1, 3}));
  EXPECT_EQ(dot[1], (Image{10, 20, 10, 20, 40, 20, 10, 20, 10}));

  const ScratchFolder folder;
  unlabeled_extractor().save(folder / "extractor.safetensors");
  const ExtractorCard card = FeatureExtractor::open(cpu(), folder / "extractor.safetensors").card();
  EXPECT_TRUE(card.unlabeled);
  const SafetensorsFile file = SafetensorsFile::open(folder / "extractor.safetensors");
  EXPECT_EQ(nlohmann::json::parse(file.metadata("card")).at("unlabelled"), true)
      << "the key is part of the file format";
  EXPECT_EQ(card.classes, 8);
  EXPECT_EQ(card.tested, 8000);
  EXPECT_GT(card.accuracy, 0.6);
}

TEST(FeatureExtractor, RejectsPointsAndWrongSizes) {
  expect_refused({
      {"points", [] { train_extractor(cpu(), synthesize("ring", {.count = 100, .test_count = 10})); }, "points",
       ErrorCode::kUsage},
      {"wrong size", [] { small_extractor().extract(std::vector<uint8_t>(100), 1); }, "28x28x1", ErrorCode::kUsage},
  });
}

TEST(FeatureExtractor, IsBundledForMnist) {
  const FeatureExtractor mnist = FeatureExtractor::read(cpu(), SafetensorsFile::parse(mnist_extractor(), "mnist"));
  EXPECT_GE(mnist.card().accuracy, 0.99);
  EXPECT_EQ(mnist.card().tested, 10'000);
  EXPECT_EQ(mnist.card().layers, small_extractor().card().layers)
      << "the architecture has changed: retrain mnist.safetensors";
}

TEST(ExtractorCache, TrainsOnceAndReplacesACorruptFile) {
  const ScratchFolder folder;
  const ScopedEnv cache("AGON_CACHE", folder / "cache");
  const DataSource few = tiny_images();
  int reports = 0;
  const ExtractorCallback on_progress = [&](const ExtractorProgress&) { ++reports; };
  const std::string hash = cached_extractor(cpu(), few, on_progress).hash();
  EXPECT_GT(reports, 0);

  reports = 0;
  EXPECT_EQ(cached_extractor(cpu(), few, on_progress).hash(), hash);
  EXPECT_EQ(reports, 0) << "retrained despite the cached file";

  int files = 0;
  for (const auto& entry : std::filesystem::recursive_directory_iterator(folder / "cache"))
    if (entry.path().extension() == ".safetensors") {
      ++files;
      std::filesystem::resize_file(entry.path(), 100);
    }
  EXPECT_EQ(files, 1);
  EXPECT_EQ(cached_extractor(cpu(), few, on_progress).hash(), hash);
  EXPECT_GT(reports, 0) << "the corrupt file was used";
}

TEST(ExtractorCache, IsForItsOwnerAlone) {
  namespace fs = std::filesystem;
  const ScratchFolder folder;
  const ScopedEnv cache("AGON_CACHE", folder / "cache");
  const auto trains = [few = tiny_images()] {
    bool trained = false;
    cached_extractor(cpu(), few, [&](const ExtractorProgress&) { trained = true; });
    return trained;
  };
  EXPECT_TRUE(trains());
  const fs::path own = fs::directory_iterator(folder / "cache")->path();
  EXPECT_EQ(fs::status(own).permissions(), fs::perms::owner_all);
  EXPECT_FALSE(trains());
  fs::permissions(own, fs::perms::all);
  EXPECT_TRUE(trains()) << "anybody could have planted that file";
  fs::permissions(own, fs::perms::owner_all);
  fs::rename(own, folder / "elsewhere");
  fs::create_symlink(folder / "elsewhere", own);
  EXPECT_TRUE(trains());
}

TEST(ExtractorCache, IsKeyedByShape) {
  const ScratchFolder folder;
  const ScopedEnv cache("AGON_CACHE", folder / "cache");
  const DataSource few = tiny_images();
  const auto shaped = [&](int64_t height, int64_t width) {
    return Dataset({.name = "shaped",
                    .count = few.train.count(),
                    .channels = 1,
                    .height = height,
                    .width = width,
                    .images = few.train.images(),
                    .labels = few.train.labels()});
  };
  for (const auto& [height, width] : {std::pair{4, 16}, std::pair{16, 4}})
    EXPECT_EQ(cached_extractor(cpu(), {shaped(height, width)}).card().input, (Shape{height, width, 1}));
}

TEST(ExtractorCache, TrainsOnceForConcurrentRuns) {
  const ScratchFolder folder;
  const ScopedEnv cache("AGON_CACHE", folder / "cache");
  const DataSource few = tiny_images();
  std::atomic<int> trainings = 0;
  std::vector<std::string> hashes(3);
  std::vector<std::thread> runs;
  for (std::string& hash : hashes)
    runs.emplace_back([&] {
      bool trained = false;
      hash = cached_extractor(open_device("cpu", 1), few, [&](const ExtractorProgress&) { trained = true; }).hash();
      trainings += trained;
    });
  for (std::thread& run : runs) run.join();
  EXPECT_EQ(trainings, 1);
  EXPECT_EQ(hashes[1], hashes[0]);
  EXPECT_EQ(hashes[2], hashes[0]);
}

TEST(ExtractorCache, FallsBackToAnotherFolder) {
  const ScratchFolder folder;
  const std::string file = folder.put("file", "in the way");
  const ScopedEnv cache("AGON_CACHE", file + "/cache");
  const DataSource few = tiny_images();
  int reports = 0;
  cached_extractor(cpu(), few, {}, folder / "run");
  cached_extractor(
      cpu(), few, [&](const ExtractorProgress&) { ++reports; }, folder / "run");
  EXPECT_EQ(reports, 0);
}

}  // namespace extractor_test
}  // namespace agon
