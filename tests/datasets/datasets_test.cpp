// Tests dataset readers on valid files, and their error messages on invalid ones.
#include <cstring>
#include <numeric>

#include "datasets/commands.h"
#include "datasets/convert/codecs/decode.h"
#include "datasets/convert/convert.h"
#include "datasets/convert/formats/cifar.h"
#include "datasets/convert/formats/idx.h"
#include "datasets/convert/import_steps.h"
#include "datasets/convert/split/hold_out.h"
#include "datasets/dataset.h"
#include "datasets/held_out.h"
#include "datasets/image/image.h"
#include "datasets/io/archive.h"
#include "datasets/packed.h"
#include "datasets/raw_split.h"
#include "datasets/synthetic/synthetic.h"
#include "tests/support/data_files.h"

namespace agon {
namespace datasets_test {

namespace fs = std::filesystem;

std::span<const std::byte> bytes_of(const std::string& text) { return std::as_bytes(std::span(text)); }

/// A folder as MNIST's, with 12 + 2 images of 3 x 5.
void put_mnist(const ScratchFolder& folder, const std::function<std::string(const std::string&)>& pack,
               const std::string& suffix) {
  folder.put("train-images-idx3-ubyte" + suffix, pack(idx_images(12, 3, 5, counting(12 * 15))));
  folder.put("train-labels-idx1-ubyte" + suffix, pack(idx_labels(12, std::string("\0\1\2\3\4\5\6\7\10\11\0\1", 12))));
  folder.put("t10k-images-idx3-ubyte" + suffix, pack(idx_images(2, 3, 5, counting(30))));
  folder.put("t10k-labels-idx1-ubyte" + suffix, pack(idx_labels(2, std::string("\7\2", 2))));
}

TEST(Mnist, FolderIsReadPackedOrNot) {
  for (const bool packed : {false, true}) {
    const ScratchFolder folder;
    put_mnist(
        folder, [&](const std::string& bytes) { return packed ? gzip(bytes) : bytes; }, packed ? ".gz" : "");
    const DataSource source = load_data(folder.path(), 1);
    EXPECT_EQ(source.train.count(), 12);
    EXPECT_EQ(source.train.channels(), 1);
    EXPECT_EQ(source.train.height(), 3);
    EXPECT_EQ(source.train.width(), 5);
    EXPECT_EQ(source.train.classes(), 10);
    EXPECT_EQ(source.train.class_name(7), "7");
    EXPECT_EQ(source.train.labels()[9], 9);
    EXPECT_EQ(std::memcmp(source.train.images(), counting(180).data(), 180), 0);
    ASSERT_TRUE(source.test.has_value());
    EXPECT_EQ(source.test->labels(), (std::vector<int32_t>{7, 2}));
    EXPECT_EQ(source.train.class_counts(), (std::vector<int64_t>{2, 2, 1, 1, 1, 1, 1, 1, 1, 1}));
  }
}

TEST(Mnist, PackedFormHasTheSameItemsAndChecksum) {
  const ScratchFolder folder;
  put_mnist(folder, gzip, ".gz");
  const auto written = convert("mnist", folder.path(), folder / "packed.safetensors");
  EXPECT_EQ(written, (std::vector<std::string>{folder / "packed.safetensors", folder / "packed-test.safetensors"}));
  const DataSource raw = load_data(folder.path(), 1), packed = load_data(folder / "packed.safetensors", 1);
  SafetensorsFile::open(written[0]).verify();
  ASSERT_TRUE(packed.test.has_value());
  EXPECT_EQ(packed.train.checksum(), raw.train.checksum());
  EXPECT_EQ(packed.test->checksum(), raw.test->checksum());
  EXPECT_NE(packed.train.checksum(), packed.test->checksum());
  EXPECT_EQ(packed.train.labels(), raw.train.labels());
  EXPECT_EQ(packed.train.class_names(), raw.train.class_names());
  EXPECT_EQ(std::memcmp(packed.train.images(), raw.train.images(), 180), 0);
}

TEST(Dataset, NeedsSamples) {
  expect_refused({{"neither images nor points",
                   [] { Dataset({.name = "mine", .count = 200, .channels = 1, .height = 28, .width = 28}); },
                   "neither .images nor .floats"}});
}

/// A few pixels of two classes.
Dataset labeled(std::vector<std::string> names) {
  static const uint8_t kPixels[3] = {1, 2, 3};
  return Dataset({.name = "mine",
                  .count = 3,
                  .channels = 1,
                  .height = 1,
                  .width = 1,
                  .images = kPixels,
                  .labels = {0, 1, 1},
                  .class_names = std::move(names)});
}

TEST(Schema, GivesTheShapeOfEachColumn) {
  DatasetContents contents = labeled({"flu", "healthy"}).contents();
  for (const Column column : kAnnotationColumns) EXPECT_EQ(Dataset(contents).schema().shape(column), std::nullopt);
  contents.annotations = {.masks = std::make_shared<SampleBuffer>(3),
                          .mask_values = {0, 1, 4},
                          .attributes = {20, 30, 40},
                          .attribute_names = {"age"}};
  static const uint8_t kConditions[3 * 24] = {};
  contents.conditions = std::make_shared<Dataset>(
      DatasetContents{.count = 3, .channels = 3, .height = 2, .width = 4, .images = kConditions});
  const Dataset data(contents);
  for (const Schema& schema : {data.schema(), unpacked(data).schema()}) {
    EXPECT_EQ(schema.shape(Column::kImages), (Shape{1, 1, 1}));
    EXPECT_EQ(schema.shape(Column::kConditions), (Shape{2, 4, 3}));
    EXPECT_EQ(schema.shape(Column::kMasks), (Shape{1, 1, 2}));
    EXPECT_EQ(schema.shape(Column::kAttributes), (Shape{1, 1, 1}));
    EXPECT_EQ(schema.classes, 2);
  }
}

TEST(Dataset, FindsItsClassesByName) {
  EXPECT_EQ(labeled({"flu", "healthy"}).label_mapping({"healthy", "flu"}, 2), (std::vector<int32_t>{1, 0}));
  EXPECT_EQ(labeled({"flu", "healthy"}).label_mapping({}, 2), (std::vector<int32_t>{0, 1}));
  EXPECT_EQ(labeled({}).label_mapping({"healthy", "flu"}, 2), (std::vector<int32_t>{0, 1}));
  EXPECT_TRUE(labeled({"flu", "healthy"}).label_mapping({"healthy", "covid"}, 2).empty());
  EXPECT_TRUE(labeled({"flu", "healthy"}).label_mapping({"healthy", "flu", "covid"}, 3).empty());
}

TEST(Idx, NamesMayBeginWithTheSets) {
  const ScratchFolder folder;
  for (const char* split : {"train", "test"}) {
    folder.put(fmt::format("letters-{}-images-idx3-ubyte", split), idx_images(1, 3, 5, counting(15)));
    folder.put(fmt::format("letters-{}-labels-idx1-ubyte", split), idx_labels(1, "\x1a"));
  }
  const DataSource data = load_data(folder.path(), 1);
  EXPECT_EQ(data.train.classes(), 27);
  EXPECT_TRUE(data.test.has_value());
  folder.put("._letters-train-images-idx3-ubyte", "what a Mac leaves beside files");
  EXPECT_EQ(load_data(folder.path(), 1).train.classes(), 27);
  const std::string other = folder.put("digits-train-images-idx3-ubyte", idx_images(1, 3, 5, counting(15)));
  expect_refused({{"two sets", [&] { load_data(folder.path(), 1); }, "belong to different datasets"}});
  fs::remove(other);
  fs::rename(folder / "letters-test-images-idx3-ubyte", folder / "balanced-test-images-idx3-ubyte");
  expect_refused({{"splits of two sets", [&] { load_data(folder.path(), 1); }, "belong to different datasets"}});
}

TEST(Idx, IsFoundWhereTorchvisionPutsIt) {
  const ScratchFolder folder;
  folder.put("MNIST/raw/train-images-idx3-ubyte", idx_images(1, 3, 5, counting(15)));
  folder.put("MNIST/raw/train-labels-idx1-ubyte", idx_labels(1, "\7"));
  EXPECT_EQ(load_data(folder / "MNIST", 1).train.labels(), (std::vector<int32_t>{7}));
}

TEST(Idx, BadFilesAreRefused) {
  const std::string good = idx_images(2, 3, 5, counting(30));
  const auto parse = [](const std::string& bytes) { return [bytes] { parse_idx(bytes_of(bytes), 3, "case.idx"); }; };
  EXPECT_NO_THROW(parse(good)());
  expect_refused({
      {"empty", parse(""), "truncated"},
      {"header cut", parse(good.substr(0, 15)), "truncated"},
      {"one byte short", parse(good.substr(0, good.size() - 1)), "declares 2 x 3 x 5"},
      {"one byte long", parse(good + "x"), "declares 2 x 3 x 5"},
      {"labels, not images", parse(idx_labels(30, counting(30))), "0x00000801"},
      {"floats", parse(big_endian(0xd03) + good.substr(4)), "0x00000d03"},
      {"not IDX at all", parse("<!DOCTYPE html><html>"), "IDX magic number"},
      {"absurd extents", parse(idx_images(0xffffffffu, 0xffffffffu, 0xffffffffu, "")), "declares"},
      {"extents whose product wraps to 0", parse(idx_images(1u << 31, 1u << 31, 4, "")), "declares"},
      {"no images", parse(idx_images(0, 3, 5, "")), "found none"},
      {"images without pixels", parse(idx_images(2, 0, 5, "")), "declares"},
  });
}

TEST(Idx, BadFoldersAreRefused) {
  const ScratchFolder folder;
  const std::string labels = "train-labels-idx1-ubyte", images = "train-images-idx3-ubyte";
  folder.put("short/" + images, idx_images(3, 2, 2, counting(12)));
  folder.put("short/" + labels, idx_labels(2, std::string(2, '\1')));
  folder.put("eleven/" + images, idx_images(1, 2, 2, counting(4)));
  folder.put("eleven/" + labels, idx_labels(1, "\12"));
  folder.put("unlabeled/" + images, idx_images(1, 2, 2, counting(4)));
  folder.put("two-sizes/" + images, idx_images(1, 2, 2, counting(4)));
  folder.put("two-sizes/" + labels, idx_labels(1, "\1"));
  folder.put("two-sizes/t10k-images-idx3-ubyte", idx_images(1, 2, 3, counting(6)));
  folder.put("two-sizes/t10k-labels-idx1-ubyte", idx_labels(1, "\1"));
  folder.put("cut/" + images + ".gz", gzip(idx_images(9, 9, 9, counting(729))).substr(0, 200));
  const auto load = [&](const std::string& name) { return [&, name] { load_data(folder / name, 1); }; };
  expect_refused({
      {"fewer labels than images", load("short"), "expected 3 labels"},
      {"label 10 in MNIST", load("eleven"), "labels from 0 to 9"},
      {"no labels in MNIST", load("unlabeled"), "labels file"},
      {"test images of another size", load("two-sizes"), "1 x 2 x 3"},
      {"truncated gzip", load("cut"), "truncated"},
      {"nothing there", load("absent"), "no file or folder"},
  });
  const Dataset unlabeled = in_memory(reader("idx").read(folder / "unlabeled", {}).train);
  EXPECT_EQ(unlabeled.classes(), 0);
}

TEST(Gzip, EveryTruncationAndDamageIsRefused) {
  const std::string plain = counting(5000), good = gzip(plain);
  const auto unpack = [](const std::string& bytes) {
    return gunzip(bytes_of(bytes), "x.gz", [](auto) { return kMaxUnpacked; });
  };
  const auto unpacked = unpack(good);
  ASSERT_EQ(unpacked.size(), plain.size());
  EXPECT_EQ(std::memcmp(unpacked.data(), plain.data(), plain.size()), 0);
  EXPECT_EQ(unpack(good + good).size(), 2 * plain.size());
  for (size_t n = 0; n < good.size(); ++n) EXPECT_THROW(unpack(good.substr(0, n)), Error) << n;
  for (size_t i = 10; i < good.size(); ++i) {
    std::string bad = good;
    bad[i] = static_cast<char>(bad[i] ^ 0x55);
    EXPECT_THROW(unpack(bad), Error) << i;
  }
  expect_refused({{"rubbish behind the end", [&] { unpack(good + "rubbish"); }, "extra bytes"}});
}

TEST(Gzip, ABombEndsAtTheSizeThatItsHeaderPromises) {
  const ScratchFolder folder;
  const std::string zeros(8 << 20, '\0'), header = idx_images(3, 200, 200, ""),
                                          member = tar_member("data_batch_1.bin", "x");
  const auto load = [&](const std::string& name, const std::string& bytes) {
    return [&folder, file = name, packed = gzip(bytes)] { load_data(folder.put(file, packed), 1); };
  };
  expect_refused({
      {"images", load("images-idx3-ubyte.gz", header + zeros), "more than the 120016 bytes"},
      {"no header", load("none-images-idx3-ubyte.gz", zeros), "IDX magic number"},
      {"behind an archive", load("1.tar.gz", member + zeros), "more than the 1049600 bytes"},
      {"no archive", [&] { read_raw(reader("cifar10"), folder.put("2.tar.gz", gzip(std::string(1 << 20, 'x'))), {}); },
       "no valid header"},
  });
  // A file of exactly the declared size is accepted, also when it exactly fills a buffer.
  for (const auto& [height, width] : {std::pair{1u, 1u}, {240u, 273u}, {512u, 512u}}) {
    const std::string good = idx_images(1, height, width, std::string(height * width, 'x'));
    EXPECT_EQ(load_data(folder.put("good-images-idx3-ubyte.gz", gzip(good)), 1).train.width(), width);
  }
}

TEST(Cifar, FolderAndArchiveAreTheSame) {
  const ScratchFolder folder;
  const std::string names = "a\nb\nc\nd\ne\nf\ng\nh\ni\nj\n\n";
  folder.put("f/cifar-10-batches-bin/data_batch_1.bin", cifar10_records(3));
  folder.put("f/cifar-10-batches-bin/data_batch_2.bin", cifar10_records(4));
  folder.put("f/cifar-10-batches-bin/test_batch.bin", cifar10_records(2));
  folder.put("f/cifar-10-batches-bin/batches.meta.txt", names);
  const std::string archive = tar_member("cifar-10-batches-bin/data_batch_2.bin", cifar10_records(4)) +
                              tar_member("cifar-10-batches-bin/batches.meta.txt", names) +
                              tar_member("cifar-10-batches-bin/test_batch.bin", cifar10_records(2)) +
                              tar_member("cifar-10-batches-bin/data_batch_1.bin", cifar10_records(3)) +
                              std::string(1024, '\0');
  folder.put("cifar-10-binary.tar.gz", gzip(archive));
  folder.put("a/cifar-10-binary.tar", archive);
  folder.put("a/cifar-10-python.tar.gz", "not read");
  uint64_t checksum = 0;
  for (const char* source : {"f", "f/cifar-10-batches-bin", "cifar-10-binary.tar.gz", "a/cifar-10-binary.tar", "a"}) {
    const DataSource data = load_data(folder / source, 1);
    EXPECT_EQ(data.train.count(), 7) << source;
    EXPECT_EQ(data.train.channels(), 3);
    EXPECT_EQ(data.train.height(), 32);
    EXPECT_EQ(data.train.labels(), (std::vector<int32_t>{0, 1, 2, 0, 1, 2, 3}));
    EXPECT_EQ(data.train.class_name(2), "c");
    EXPECT_EQ(std::memcmp(data.train.images() + 5 * 3072, counting(3072).data(), 3072), 0);
    ASSERT_TRUE(data.test.has_value()) << source;
    EXPECT_EQ(data.test->count(), 2);
    if (checksum == 0) checksum = data.train.checksum();
    EXPECT_EQ(data.train.checksum(), checksum) << source;
  }
}

TEST(Readers, ScaleImagesOfEveryKindToASize) {
  const ScratchFolder folder;
  // Planes of one gray each, a lighter left half in the last one, of two images.
  std::string record(1, '\3');
  for (int plane = 0; plane < 3; ++plane)
    for (int i = 0; i < 1024; ++i) record += static_cast<char>(plane == 2 && i % 32 < 16 ? 200 : 40 * plane + 10);
  folder.put("data_batch_1.bin", record + record);
  folder.put("test_batch.bin", record);
  const Reader& cifar = reader("cifar10");
  for (const int64_t size : {64, 8, 5}) {
    const RawSource source = read_raw(cifar, folder.path(), TransformOptions{.size = size});
    ASSERT_EQ(source.test->height, size);
    const Dataset data = in_memory(source.train);
    ASSERT_EQ(data.values_per_item(), 3 * size * size);
    EXPECT_EQ(data.labels(), (std::vector<int32_t>{3, 3}));
    const uint8_t* second = data.images() + data.values_per_item();
    for (int64_t i = 0; i < size * size; ++i) {
      EXPECT_EQ(second[i], 10);
      EXPECT_EQ(second[size * size + i], 50);
      const bool left = i % size < size / 4;
      const bool right = i % size > size - 1 - size / 4;
      if (left || right) {
        EXPECT_NEAR(second[2 * size * size + i], left ? 200 : 90, 12) << size;
      }
    }
  }
  EXPECT_EQ(read_raw(cifar, folder.path(), {}).train.height, 32);
}

TEST(Cifar, HundredUsesTheFineLabel) {
  const ScratchFolder folder;
  folder.put("cifar-100-binary/train.bin", std::string("\1\143", 2) + counting(3072));
  const DataSource data = load_data(folder.path(), 1);
  EXPECT_EQ(data.train.labels(), (std::vector<int32_t>{99}));
  EXPECT_EQ(data.train.classes(), 100);
  EXPECT_FALSE(data.test.has_value());
  folder.put("cifar-10-batches-bin/data_batch_1.bin", cifar10_records(1));
  expect_refused({{"both sets", [&] { load_data(folder.path(), 1); }, "both CIFAR-10 and CIFAR-100"}});
}

TEST(Cifar, BadFilesAreRefused) {
  const ScratchFolder folder;
  const std::string good = cifar10_records(2), member = tar_member("data_batch_1.bin", good);
  const auto load = [&](const std::string& name, const std::string& bytes) {
    return [&folder, file = name, bytes] { read_raw(reader("cifar10"), folder.put(file, bytes), {}); };
  };
  std::string bad_label = good, bad_sum = member, bad_size = member;
  bad_label[3073] = 10;
  bad_sum[150] ^= 1;
  bad_size.replace(124, 11, "77777777777");
  expect_refused({
      {"a byte short", load("1/data_batch_1.bin", good.substr(1)), "no training batch"},  // a lone batch is no dataset
      {"a byte short", [&] { check_cifar_records(bytes_of(good.substr(1)), kCifar10Layout, "x"); }, "records of 3073"},
      {"a byte long", [&] { check_cifar_records(bytes_of(good + "x"), kCifar10Layout, "x"); }, "records of 3073"},
      {"empty", [&] { check_cifar_records({}, kCifar10Layout, "x"); }, "records of 3073"},
      {"label 10", [&] { check_cifar_records(bytes_of(bad_label), kCifar10Layout, "x"); }, "found 10 at image 1"},
      {"tar: wrong checksum", load("2.tar", bad_sum), "no valid header"},
      {"tar: wrong checksum in a later header", load("b.tar", member + bad_sum), "has a wrong checksum"},
      {"tar: absurd size", load("3.tar", bad_size), "no valid header"},
      {"tar: cut in a member", load("4.tar", member.substr(0, 700)), "ends outside"},
      {"tar: cut in a header", load("5.tar", member.substr(0, 300)), "no valid header"},
      {"tar: no batch in it", load("6.tar", tar_member("readme.bin", "x") + std::string(1024, '\0')),
       "no training batch"},
      {"no pickle", load("7.tar", tar_member("cifar-10-batches-py/data_batch_1", "x") + std::string(512, '\0')),
       "pickle protocol"},
      {"tar: cut between members", load("8.tar", member + member), "without the zeros"},
      {"tar: cut in a later header", load("9.tar", member + member.substr(0, 100)), "without the zeros"},
      {"tar: cut, then packed", load("a.tar.gz", gzip(member + member.substr(0, 100))), "without the zeros"},
      {"gzip cut", load("8.tar.gz", gzip(member).substr(0, 100)), "truncated"},
  });
}

/// An image whose pixels all have one value (a gray level or an RGB triple).
void put_image(const std::string& path, int64_t height, int64_t width, const std::vector<uint8_t>& color) {
  fs::create_directories(fs::path(path).parent_path());
  std::vector<uint8_t> pixels;
  for (int64_t i = 0; i < height * width; ++i) pixels.insert(pixels.end(), color.begin(), color.end());
  write_png(path, pixels.data(), height, width, static_cast<int64_t>(color.size()));
}

TEST(Folder, SubFoldersAreClassesAndSplits) {
  const ScratchFolder folder;
  put_image(folder / "train/cat/1.png", 4, 6, {10, 20, 30});
  put_image(folder / "train/cat/2.PNG", 4, 6, {40, 50, 60});
  put_image(folder / "train/dog/1.png", 4, 6, {70});
  put_image(folder / "test/dog/1.png", 4, 6, {1, 2, 3});
  folder.put("train/cat/notes.txt", "not an image");
  folder.put("train/cat/.hidden.png", "not an image either");
  const DataSource data = load_data(folder.path(), 1);
  EXPECT_EQ(data.train.count(), 3);
  EXPECT_EQ(data.train.channels(), 3);  // one gray image among colored ones becomes RGB
  EXPECT_EQ(data.train.height(), 4);
  EXPECT_EQ(data.train.width(), 6);
  EXPECT_EQ(data.train.labels(), (std::vector<int32_t>{0, 0, 1}));
  EXPECT_EQ(data.train.class_names(), (std::vector<std::string>{"cat", "dog"}));
  EXPECT_EQ(data.train.images()[0], 10);
  EXPECT_EQ(data.train.images()[24], 20);  // planes, not pixels, follow each other
  EXPECT_EQ(data.train.images()[72 + 71], 60);
  EXPECT_EQ(data.train.images()[2 * 72], 70);
  ASSERT_TRUE(data.test.has_value());
  EXPECT_EQ(data.test->labels(), (std::vector<int32_t>{1}));
  for (const auto& [from, to] : {std::pair("test", "Testing"), {"Testing", "valid"}}) {
    fs::rename(folder / from, folder / to);
    EXPECT_TRUE(load_data(folder.path(), 1).test.has_value()) << to;
  }

  fs::rename(folder / "train/cat", folder / "valid/cat");  // now only the held-out images are in color
  fs::create_directories(folder / "train/cat");
  const DataSource both = load_data(folder.path(), 1);
  EXPECT_EQ(both.train.channels(), 3);
  EXPECT_EQ(both.train.images()[2 * 24], 70);
  const RawSource gray = read_raw(reader("folder"), folder.path(), TransformOptions{.channels = 1});
  EXPECT_EQ(in_memory(gray.train).images()[0], 70);
  EXPECT_EQ(in_memory(*gray.test).images()[0], 18) << "0.299 10 + 0.587 20 + 0.114 30";
}

TEST(Folder, AnEmptySubFolderIsAClassThatOthersHave) {
  const ScratchFolder folder;
  folder.put("ant/.gitkeep", "");
  folder.put("ant/Thumbs.db", "what Windows leaves in folders");
  put_image(folder / "cat/1.png", 4, 4, {1});
  folder.put("notes/readme.txt", "no class");
  const Dataset data = load_data(folder.path(), 1).train;
  EXPECT_EQ(data.class_names(), (std::vector<std::string>{"ant", "cat"}));
  EXPECT_EQ(data.class_counts(), (std::vector<int64_t>{0, 1}));
  put_image(folder / "flat/1.png", 4, 4, {1});
  fs::create_directories(folder / "flat/old");
  EXPECT_EQ(load_data(folder / "flat", 1).train.classes(), 0) << "beside images it is no class";
}

TEST(Folder, TrainMayBeAClass) {
  const ScratchFolder folder;
  for (const char* name : {"bus", "car", "train"}) put_image(folder / (std::string(name) + "/1.png"), 4, 4, {1});
  EXPECT_EQ(load_data(folder.path(), 1).train.class_names(), (std::vector<std::string>{"bus", "car", "train"}));
}

TEST(Folder, SizeScalesTheMiddleSquareAndConvertStreams) {
  const ScratchFolder folder;
  std::vector<uint8_t> stripes(8 * 24);  // left third black, middle 100, right 200
  for (size_t i = 0; i < stripes.size(); ++i) stripes[i] = static_cast<uint8_t>(i % 24 / 8 * 100);
  write_png(folder / "a.png", stripes.data(), 8, 24, 1);
  put_image(folder / "b.png", 5, 9, {77});
  convert("folder", folder.path(), folder / "out.safetensors", TransformOptions{.size = 4});
  const Dataset data = load_data(folder / "out.safetensors", 1).train;
  ASSERT_EQ(data.count(), 2);
  EXPECT_EQ(data.classes(), 0);
  EXPECT_EQ(data.height(), 4);
  for (int i = 0; i < 16; ++i) {
    EXPECT_EQ(data.images()[i], 100) << i;
    EXPECT_EQ(data.images()[16 + i], 77) << i;
  }
}

TEST(Folder, BadFoldersAreRefused) {
  const ScratchFolder folder;
  fs::create_directories(folder / "empty");
  put_image(folder / "sizes/a.png", 4, 4, {1});
  put_image(folder / "sizes/b.png", 4, 5, {1});
  put_image(folder / "both/a.png", 4, 4, {1});
  put_image(folder / "both/class/a.png", 4, 4, {1});
  put_image(folder / "extra-class/train/cat/a.png", 4, 4, {1});
  put_image(folder / "extra-class/test/cow/a.png", 4, 4, {1});
  folder.put("text/a.png", "this is no image");
  put_image(folder / "web/cat/1.png", 4, 4, {1});
  folder.put("web/dog/1.WebP", "RIFF");
  for (const char* name : {"mixed/1.png", "linked/1.png"}) put_image(folder / name, 4, 4, {1});
  folder.put("mixed/2.tif", "II*");
  fs::create_symlink("annex/2.png", folder / "linked/2.png");
  for (const char* name : {"kaggle/train/1.png", "kaggle/test1/1.png"}) put_image(folder / name, 4, 4, {1});
  put_image(folder / "scans/1.png", 4, 4, {1});
  folder.put("scans/IM0001", std::string(128, '\0') + "DICM");
  put_image(folder / "cut/a.png", 40, 40, {1, 200, 3});
  fs::resize_file(folder / "cut/a.png", fs::file_size(folder / "cut/a.png") - 30);
  // An image header of 16384 x 16384 and the start of its pixels.
  const std::string header("IHDR\0\0\x40\0\0\0\x40\0\x8\6\0\0\0", 17);
  const auto crc = static_cast<uint32_t>(crc32(0, reinterpret_cast<const Bytef*>(header.data()), 17));
  folder.put("bomb/a.png", "\x89PNG\r\n\x1a\n" + big_endian(13) + header + big_endian(crc) + big_endian(900) + "IDAT");
  const auto load = [&](const std::string& name) { return [&, name] { load_data(folder / name, 1); }; };
  EXPECT_EQ(load_data(folder / "kaggle", 1).test->count(), 1) << "a split may have a number";
  expect_refused({
      {"no image at all", load("empty"), "cannot detect the data format"},
      {"no image, read as a folder", [&] { convert("folder", folder / "empty", folder / "o.safetensors"); },
       "found none"},

      {"images beside class folders", load("both"), "no convention"},
      {"a class only in the test split", load("extra-class"), "none in common"},
      {"a class of bad images", load("web"), folder / "web/dog/1.WebP"},
      {"a bad image among others", load("mixed"), folder / "mixed/2.tif"},
      {"a broken link", load("linked"), (folder / "linked/2.png") + " is a broken link"},
      {"a scan without extension", load("scans"), folder / "scans/IM0001"},
      {"text named png", load("text"), folder / "text/a.png"},
      {"a truncated image", load("cut"), folder / "cut/a.png"},
      {"a huge image in 41 bytes", load("bomb"), "impossible"},
      {"an absurd size",
       [&] { convert("folder", folder / "sizes", folder / "o.safetensors", TransformOptions{.size = 1 << 20}); },
       "size from 1 to", ErrorCode::kUsage},
  });
  EXPECT_FALSE(fs::exists(folder / "o.safetensors"));
}

TEST(Celeba, AttributesBecomeLabels) {
  const ScratchFolder folder;
  put_image(folder / "img_align_celeba/000001.png", 20, 16, {9, 9, 9});
  put_image(folder / "img_align_celeba/000002.png", 20, 16, {8, 8, 8});
  folder.put("list_attr_celeba.txt", "2\nMale Smiling Young\n000001.jpg -1  1 -1\n000002.jpg  1 -1 -1\n");
  const auto read = [&](const std::string& attribute) {
    ReadOptions options = ListOptions{.labels = attribute};
    options.size = 8;
    return in_memory(reader("celeba").read(folder.path(), options).train);
  };
  EXPECT_EQ(load_data(folder.path(), 1).train.classes(), 0);
  EXPECT_EQ(load_data(folder.path(), 1).train.height(), 128);
  EXPECT_EQ(load_data(folder / "img_align_celeba/", 1).train.height(), 128);
  const Dataset smiling = read("Smiling");
  EXPECT_EQ(smiling.labels(), (std::vector<int32_t>{1, 0}));
  EXPECT_EQ(smiling.class_names(), (std::vector<std::string>{"not Smiling", "Smiling"}));
  EXPECT_EQ(smiling.width(), 8);
  fs::remove(folder / "list_attr_celeba.txt");
  const auto labels = [&](const std::string& list, const std::string& attribute) {
    folder.put("list_attr_celeba.csv", list);
    return read(attribute).labels();
  };
  for (const char* list :
       {"image_id,Male,Smiling\n000001.png,1,-1\n000002.png,-1,1\n",
        "file,Male,Smiling\n000001.png,1,0\n000002.png,0,1\n", "Male,Smiling\n000001.png,1,-1\n000002.png,-1,1\n"})
    EXPECT_EQ(labels(list, "Smiling"), (std::vector<int32_t>{0, 1})) << list;
  expect_refused({
      {"an empty field", [&] { labels("file,Male,Smiling\n000001.png,,0\n000002.png,0,1\n", "Male"); },
       "expected 1 or -1"},
      {"unknown attribute", [&] { read("Smilling"); }, "did you mean \"Smiling\""},
      {"an image without a line", [&] { labels("1\nMale\n000001.png 1\n", "Male"); }, "no line for 000002.png"},
      {"a line without the value", [&] { labels("2\nMale Smiling\n000001.png 1\n", "Smiling"); }, "expected 1 or -1"},
  });
}

TEST(WithoutImport, DataAreReadAlikeOrTheOptionIsNamed) {
  const ScratchFolder folder;
  const auto put_images = [&](const std::string& name) {
    fs::create_directories(folder / name);
    for (uint8_t i = 0; i < 3; ++i) put_image(folder / fmt::format("{}/{}.png", name, i), 4, 4, {i, 0, 0});
  };
  for (const char* name : {"faces/mask", "faces/bare", "table", "pairs/images", "pairs/masks", "pnm"}) put_images(name);
  folder.put("table/labels.csv", "file,label\n0.png,a\n1.png,b\n2.png,a\n");
  folder.put("pnm/3.pgm", "P2 1 1 255 7");
  folder.put("x.npz", "");
  folder.put("x.bin", "");
  const auto read = [&](const std::string& name, ReadOptions options = {}) {
    return [=, &folder] { return load_data(folder / name, 1, options).train; };
  };
  const Dataset faces = read("faces")();

  const ImportSteps* const steps = std::exchange(import_steps(), nullptr);
  const std::shared_ptr<void> restore(nullptr, [&](void*) { import_steps() = steps; });
  EXPECT_EQ(read("faces")().checksum(), faces.checksum());
  EXPECT_EQ(read("faces")().class_names(), (std::vector<std::string>{"bare", "mask"}));
  EXPECT_EQ(read("table", ListOptions{.labels = "none"})().count(), 3);
  EXPECT_EQ(read("table/labels.csv")().classes(), 2);
  EXPECT_EQ(read("pairs", ListOptions{.masks = "none"})().count(), 3);
  EXPECT_EQ(read("faces", ListOptions{.images = "bare/*"})().count(), 3);
  convert("", folder / "faces", folder / "a.safetensors");
  convert("", folder / "a.safetensors", folder / "b.safetensors", TransformOptions{.size = 2});
  EXPECT_EQ(read("b.safetensors")().height(), 2);
  constexpr const char* kOption = "AGON_IMPORT";
  expect_refused({
      {"a table of labels", read("table", ListOptions{.labels = "labels.csv"}), kOption, ErrorCode::kUsage},
      {"a column of groups", read("faces", ListOptions{.group_column = "patient"}), kOption, ErrorCode::kUsage},
      {"attributes", read("faces", ListOptions{.attributes = "age"}), kOption, ErrorCode::kUsage},
      {"masks", read("pairs"), kOption, ErrorCode::kUsage},
      {"patterns of masks", read("faces", ListOptions{.images = "bare/*", .masks = "mask/*"}), kOption,
       ErrorCode::kUsage},
      {"a channel of masks", read("faces", ListOptions{.masks = "last-channel"}), kOption, ErrorCode::kUsage},
      {"another codec, which is no bad file", read("pnm", ListOptions{.skip_bad = true}), kOption, ErrorCode::kUsage},
      {"arrays", read("x.npz"), kOption, ErrorCode::kUsage},
      {"an unknown format", read("x.bin"), kOption},
  });
}

TEST(Convert, RefusesWhatWouldSurpriseLater) {
  const ScratchFolder folder;
  put_mnist(folder, gzip, ".gz");
  put_image(folder / "images/a.png", 4, 4, {1});
  convert("mnist", folder.path(), folder / "m.safetensors");
  for (const char* image : {"cut/train/cat/a.png", "cut/test/cat/a.png"}) put_image(folder / image, 40, 40, {1, 2, 3});
  fs::resize_file(folder / "cut/train/cat/a.png", fs::file_size(folder / "cut/train/cat/a.png") - 30);
  folder.put("eleven/train-images-idx3-ubyte", idx_images(1, 2, 2, counting(4)));
  folder.put("eleven/train-labels-idx1-ubyte", idx_labels(1, "\12"));
  folder.put("eleven/t10k-images-idx3-ubyte", idx_images(1, 2, 2, counting(4)));
  folder.put("eleven/t10k-labels-idx1-ubyte", idx_labels(1, "\1"));
  expect_refused({
      {"a label that is no digit", [&] { convert("mnist", folder / "eleven", folder / "m.safetensors"); },
       "labels from 0 to 9"},
      {"an image that is cut", [&] { convert("folder", folder / "cut", folder / "x.safetensors"); }, "cut/train"},
      {"a size below nothing",
       [&] { convert("celeba", folder / "cut", folder / "x.safetensors", TransformOptions{.size = -5}); },
       "pixels, got -5", ErrorCode::kUsage},
      {"unknown kind", [&] { convert("mnst", folder.path(), folder / "x.safetensors"); }, "\"mnist\"",
       ErrorCode::kUsage},
      {"unknown ending", [&] { convert("mnist", folder.path(), folder / "x.zip"); }, ".safetensors", ErrorCode::kUsage},
      {"no source", [&] { convert("mnist", folder / "absent", folder / "x.safetensors"); }, "no file or folder"},
      {"no destination", [&] { convert("mnist", folder.path(), folder / "no/x.safetensors"); }, "cannot write",
       ErrorCode::kRun},
      {"an older test split", [&] { convert("folder", folder / "images", folder / "m.safetensors"); },
       "m-test.safetensors", ErrorCode::kUsage},
  });
  EXPECT_FALSE(fs::exists(folder / "x.safetensors") || fs::exists(folder / "x-test.safetensors"));
  EXPECT_EQ(load_data(folder / "m.safetensors", 1).train.count(), 12);
}

TEST(HeldOut, IsATenthOfWhatHasNoTestSplit) {
  const ScratchFolder folder;
  for (int i = 0; i < 42; ++i)
    put_image(folder / fmt::format("{}/{:02}.png", i < 25 ? "cat" : "dog", i), 2, 2, {static_cast<uint8_t>(i)});
  EXPECT_EQ(load_data(folder.path(), 1).train.count(), 42);  // a site keeps all
  const DataSource raw = load_with_test(folder.path(), 1);
  ASSERT_TRUE(raw.test.has_value());
  ASSERT_EQ(raw.train.count() + raw.test->count(), 42);
  EXPECT_LT(raw.test->count(), 12);
  std::vector<int> seen;
  for (const Dataset* part : {&raw.train, &*raw.test}) {
    for (int64_t i = 0; i < part->count(); ++i) seen.push_back(part->images()[4 * i]);
    EXPECT_TRUE(std::is_sorted(seen.end() - part->count(), seen.end())) << "the order stays";
  }
  std::sort(seen.begin(), seen.end());
  for (int i = 0; i < 42; ++i) EXPECT_EQ(seen[i], i) << "each image is in one part";

  // The split is the same for packed files, whichever program wrote them.
  convert("folder", folder.path(), folder / "ours.safetensors");
  write_packed(folder / "theirs.safetensors", load_data(folder.path(), 1).train, "train");
  for (const char* name : {"ours.safetensors", "theirs.safetensors"}) {
    const DataSource packed = load_with_test(folder / name, 1);
    ASSERT_TRUE(packed.test.has_value()) << name;
    EXPECT_EQ(packed.train.checksum(), raw.train.checksum()) << name;
    EXPECT_EQ(packed.test->checksum(), raw.test->checksum()) << name;
    EXPECT_EQ(packed.test->class_names(), raw.test->class_names()) << name;
  }
}

TEST(HeldOut, HasTheClassesOfTheTrainingSet) {
  const ScratchFolder folder;
  const auto write = [&](const char* name, std::vector<std::string> classes) {
    write_packed(folder / name, labeled(std::move(classes)), "train");
  };
  write("a.safetensors", {"cat", "dog"});
  write("a-test.safetensors", {"cat", "dog"});
  EXPECT_TRUE(load_data(folder / "a.safetensors", 1).test.has_value());
  const auto refused = [&](std::vector<std::string> classes, const std::string& says) {
    write("a-test.safetensors", std::move(classes));
    expect_refused({{says, [&] { load_data(folder / "a.safetensors", 1); }, says, ErrorCode::kData}});
  };
  refused({"dog", "cat"}, "expected class 0 to be \"cat\"");
  refused({"cat", "dog", "owl"}, "found \"owl\"");
}

/// Returns a split of images of 1 x 4 pixels, whose bytes are the `values`.
RawSplit split_of_values(std::vector<uint32_t> values) {
  return {.count = std::ssize(values),
          .channels = 1,
          .height = 1,
          .width = 4,
          .image = [values](int64_t index, uint8_t* pixels) { std::memcpy(pixels, &values[index], 4); }};
}

TEST(HeldOut, DependsOnEachImageAlone) {
  std::vector<uint32_t> values(5000);
  std::iota(values.begin(), values.end(), 0);
  const std::vector<bool> all = held_out_mask(split_of_values(values));
  EXPECT_NEAR(std::ranges::count(all, true), 500, 85);  // four standard deviations
  // Fewer images, in another order, each of them twice.
  values.clear();
  for (uint32_t i = 0; i < 600; ++i) values.push_back(4999 - 7 * (i / 2));
  const std::vector<bool> some = held_out_mask(split_of_values(values));
  ASSERT_EQ(some.size(), values.size());
  for (size_t i = 0; i < values.size(); ++i) EXPECT_EQ(some[i], all[values[i]]) << i;
}

TEST(HeldOut, IsNothingOfAFewImagesOrOfOneGroup) {
  std::vector<uint32_t> values(19);
  std::iota(values.begin(), values.end(), 0);
  EXPECT_FALSE(hold_out({.train = split_of_values(values)}).test.has_value());
  RawSplit split = split_of_values(std::vector<uint32_t>(40));
  for (uint64_t group = 0; group < 50; ++group) {
    split.keys = [group] { return std::vector(40, group); };
    EXPECT_FALSE(hold_out({.train = split}).test.has_value());
  }
}

TEST(Load, DoesNotWaitForAPipe) {
  const ScratchFolder folder;
  ASSERT_EQ(mkfifo((folder / "pipe.safetensors").c_str(), 0600), 0);
  expect_refused({{"a pipe", [&] { load_data(folder / "pipe.safetensors", 1); }, "found a device", ErrorCode::kData}});
}

TEST(Load, NamesTheNearestBuiltInSet) {
  expect_refused({{"a slip", [] { load_data("strokse", 1); }, "\"strokes\""},
                  {"a slip in synth", [] { synthesize("rnig", {}); }, "\"ring\"", ErrorCode::kUsage},
                  {"a negative count", [] { synthesize("ring", {.count = -3}); }, "count", ErrorCode::kUsage}});
}

TEST(Commands, DescribePreviewAndSplit) {
  const ScratchFolder folder;
  put_mnist(folder, gzip, ".gz");
  const DataSource data = load_data(folder.path(), 1);
  const std::string text = describe(data);
  EXPECT_NE(text.find("12 images of 1 x 3 x 5"), std::string::npos) << text;
  EXPECT_NE(text.find("10 classes"), std::string::npos) << text;
  EXPECT_NE(text.find(checksum_text(data.test->checksum())), std::string::npos) << text;

  preview(data.train, folder / "p.png", 2);
  const MappedFile png(folder / "p.png");
  const ImageHeader grid = read_image_header(png.bytes(), "p.png");
  EXPECT_EQ(grid.height, 10 * (3 * 21 + 2) + 2);  // ten classes, each a row, enlarged 21 times
  EXPECT_EQ(grid.width, 2 * (5 * 21 + 2) + 2);
  preview(synthesize("ring", {.count = 100}).train, folder / "r.png");
  EXPECT_GT(fs::file_size(folder / "r.png"), 100u);

  const std::string table = split(data.train, folder / "parts", 3, {.kind = "iid", .seed = 4});
  EXPECT_EQ(std::count(table.begin(), table.end(), '\n'), 4) << table;
  std::vector<bool> seen(180);
  for (int n = 0; n < 3; ++n) {
    const Dataset part = load_data(folder / fmt::format("parts/worker-{}.safetensors", n), 1).train;
    EXPECT_EQ(part.count(), 4);
    EXPECT_EQ(part.class_names(), data.train.class_names());
    for (int64_t i = 0; i < part.count(); ++i) {
      const auto item = static_cast<size_t>(part.images()[i * 15]) / 15;  // counting() numbers the items
      EXPECT_EQ(part.labels()[i], data.train.labels()[item]);
      EXPECT_FALSE(seen[item]);
      seen[item] = true;
    }
  }
}

TEST(Commands, WhatCannotBeDoneLeavesNothing) {
  const ScratchFolder folder;
  put_mnist(folder, gzip, ".gz");
  const Dataset data = load_data(folder.path(), 1).train;
  const std::vector<uint8_t> pixels(5 * 4);
  const Dataset odd({.name = "odd", .count = 1, .channels = 5, .height = 2, .width = 2, .images = pixels.data()});
  const auto split_into = [&](const std::string& where, int64_t workers) {
    return [&, where, workers] { split(data, folder / where, workers, {.kind = "iid", .seed = 4}); };
  };
  split_into("four", 4)();
  split_into("four", 4)();  // again is fine
  EXPECT_NO_THROW(preview(odd, folder / "bands.png"));
  fs::create_directories(folder / "blocked/worker-1.safetensors");
  expect_refused({
      {"more images than fit into memory", [&] { preview(data, folder / "p.png", int64_t{1} << 62); },
       "preview images per class", ErrorCode::kUsage},
      {"an image's name", [&] { preview(data, folder / "p.jpg"); }, "ends in .png", ErrorCode::kUsage},
      {"shards of more workers", split_into("four", 2), "the shards of more than 2 workers", ErrorCode::kUsage},
      {"a shard's name is taken", split_into("blocked", 2), "a folder of that name already exists", ErrorCode::kRun},
  });
  EXPECT_EQ(std::distance(fs::directory_iterator(folder / "four"), {}), 4);
  EXPECT_EQ(std::distance(fs::directory_iterator(folder / "blocked"), {}), 1);
}

TEST(RealData, Mnist) {
  const std::string path = real_data("mnist");
  if (path.empty()) GTEST_SKIP() << "needs a dataset: no MNIST in $AGON_DATA";
  const DataSource data = load_data(path, 1);
  EXPECT_EQ(data.train.count(), 60000);
  EXPECT_EQ(data.train.class_counts(),
            (std::vector<int64_t>{5923, 6742, 5958, 6131, 5842, 5421, 5918, 6265, 5851, 5949}));
  ASSERT_TRUE(data.test.has_value());
  EXPECT_EQ(data.test->class_counts(), (std::vector<int64_t>{980, 1135, 1032, 1010, 982, 892, 958, 1028, 974, 1009}));
  double sum = 0;
  for (int64_t i = 0; i < data.train.count() * 784; ++i) sum += data.train.images()[i];
  EXPECT_NEAR(sum / (60000.0 * 784) / 255, 0.1307, 5e-5);  // the mean that everybody normalizes with
}

TEST(RealData, CifarPart) {
  const std::string path = real_data("cifar10-part");
  if (path.empty()) GTEST_SKIP() << "needs a dataset: no part of CIFAR-10 in $AGON_DATA";
  const DataSource data = load_data(path, 1);
  EXPECT_EQ(data.train.count(), 7728);
  EXPECT_EQ(data.train.class_name(9), "truck");
  ASSERT_TRUE(data.test.has_value());
  EXPECT_EQ(data.test->count(), 932);
}

TEST(RealData, CelebaPart) {
  const ScratchFolder folder;
  const std::string path = real_data("celeba-part");
  if (path.empty()) GTEST_SKIP() << "needs a dataset: no part of CelebA in $AGON_DATA";
  convert("celeba", path, folder / "c.safetensors", TransformOptions{.size = 32});
  const Dataset data = load_data(folder / "c.safetensors", 1).train;
  EXPECT_NEAR(data.count(), 900, 30);  // a hash holds out about a tenth
  EXPECT_EQ(data.channels(), 3);
  EXPECT_EQ(data.height(), 32);
}

}  // namespace datasets_test
}  // namespace agon
