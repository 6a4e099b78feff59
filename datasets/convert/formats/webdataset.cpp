// WebDataset: tar files in which the members of a sample share the path up to the first dot, as 17.jpg and 17.cls do.
#include <algorithm>
#include <filesystem>
#include <nlohmann/json.hpp>
#include <ranges>

#include "datasets/convert/formats/shards.h"
#include "datasets/convert/list/file_kinds.h"
#include "datasets/convert/list/path_words.h"
#include "datasets/convert/reader.h"
#include "engine/text.h"
#include "kernels/error.h"

namespace agon {
namespace {

namespace fs = std::filesystem;

/// Returns the part of a member's path that all members of its sample share.
std::string_view sample_key(std::string_view path) { return path.substr(0, path.find('.', path.rfind('/') + 1)); }

bool is_tar_name(const std::string& path) {
  const std::string name = ascii_lower(base_name(path));
  return name.ends_with(".tar") || name.ends_with(".tgz") || fs::path(name).stem().extension() == ".tar";
}

/// Returns true if the tar file at `path` is numbered, as in train-000012.tar, or if it begins with two members of one
/// sample.
bool is_webdataset_shard(const FileTree& tree, const std::string& path) try {
  const std::string_view name = sample_key(base_name(path));
  if (is_digits(name.substr(name.find_last_of("-_") + 1))) return true;
  if (!path.ends_with(".tar")) return false;  // A compressed one would have to be unpacked.
  const std::vector<FileTree::File> files = open_file_tree(tree.prefix + path).files;
  return files.size() > 1 && sample_key(files[0].path) == sample_key(files[1].path);
} catch (const Error&) {
  return false;
}

/// Returns the tar files of a folder if the first one is a shard, or the name of a tar file that has .cls members.
Paths webdataset_shards(const SourceFiles& source) {
  if (fs::is_directory(source.path())) {
    const Paths archives = find_shards(source, is_tar_name);
    return !archives.empty() && is_webdataset_shard(source.tree(), archives.front()) ? archives : Paths();
  }
  const auto is_label = [](const FileTree::File& file) { return file.path.ends_with(".cls"); };
  const bool is_shard = is_tar_name(source.path()) && std::ranges::any_of(source.tree().files, is_label);
  return is_shard ? Paths{source.path().filename()} : Paths();
}

/// Adds the keys of the JSON member `path` to `sample`, unless it has such fields.
void add_json_fields(nlohmann::json& sample, const FileTree& tar, const std::string& path) {
  const nlohmann::json object = try_parse_json(tar.first_bytes(path, SIZE_MAX));
  if (object.is_discarded()) fail(ErrorCode::kData, "{}{} is not valid JSON; it may be truncated", tar.prefix, path);
  if (!object.is_object()) return;
  // Only flat values become cells, and copying a deeply nested one would overflow the stack.
  for (const auto& [key, value] : object.items())
    if (!value.is_object() && std::ranges::none_of(value, &nlohmann::json::is_structured)) sample.emplace(key, value);
}

/// Lists the samples of `tar`, the contents of a shard.
Shard webdataset_shard(const FileTree& tar) {
  constexpr size_t kMaxFields = 64, kMaxTextBytes = 4096;
  const std::string top = tar.prefix.substr(tar.name.size() + 1);  // which the paths of `tar` lack
  Shard shard{.read = [read = tar.read, top](const std::string& path, size_t limit) {
    return read(path.substr(top.size()), limit);
  }};
  const auto are_of_one_sample = [](const FileTree::File& a, const FileTree::File& b) {
    return sample_key(a.path) == sample_key(b.path);
  };
  for (const auto members : tar.files | std::views::chunk_by(are_of_one_sample)) {
    const std::string_view key = sample_key(members.front().path);
    if (members.size() > kMaxFields)
      fail(ErrorCode::kData, "{} is no WebDataset shard, since {} files begin with \"{}.\"; unpack it", tar.name,
           members.size(), key);
    if (members.size() == 1 && (key == members.front().path || is_harmless(members.front().path))) continue;
    nlohmann::json sample = nlohmann::json::object();
    for (const FileTree::File& member : members) {
      if (!member.error.empty()) fail(ErrorCode::kData, "{}{} {}", tar.prefix, member.path, member.error);
      const std::string field = member.path.substr(std::min(key.size() + 1, member.path.size()));
      const std::string suffix = suffix_of(member.path);
      if (has_image_suffix(member.path)) {
        sample[field] = top + member.path;
        shard.image_fields.insert(field);
      } else if (suffix == ".json") {
        add_json_fields(sample, tar, member.path);
      } else if (is_among(suffix, {".cls", ".cls2", ".class", ".id", ".index", ".txt", ".text"})) {
        sample[field] = tar.first_bytes(member.path, kMaxTextBytes);
        if (field == "cls") shard.label_field = field;
      } else {
        sample[field] = nlohmann::json::object();  // It is listed, but has no value that a table could hold.
      }
    }
    shard.samples += json_text(sample) + "\n";
  }
  return shard;
}

RawSource read_webdataset(const SourceFiles& source, const ReadOptions& options) {
  const Paths shards = webdataset_shards(source);
  if (shards.empty())
    fail(ErrorCode::kData, "expected WebDataset shards, such as train-000000.tar, in {}", source.path().string());
  const bool is_folder = fs::is_directory(source.path());
  // CLIP Benchmark's datasets name their classes in this file, one on each line.
  const bool names_classes =
      is_folder && std::ranges::contains(source.tree().files, "classnames.txt", &FileTree::File::path);
  const Paths names = names_classes ? split_list(trimmed(text_start(source.tree(), "classnames.txt")), '\n') : Paths();
  const auto open = [&](const std::string& file) {
    Shard shard = is_folder ? webdataset_shard(open_file_tree(file)) : webdataset_shard(source.tree());
    if (!names.empty() && !shard.label_field.empty()) shard.class_names[shard.label_field] = names;
    return shard;
  };
  return read_shards(source, shards, open, options);
}

const RegisterReader kWebDataset({.kind = "webdataset",
                                  .expects = "a folder of WebDataset shards, such as train-000000.tar",
                                  .recognizes =
                                      [](const SourceFiles& source) { return !webdataset_shards(source).empty(); },
                                  .read = read_webdataset,
                                  .rank = 45,
                                  .takes_patterns = true});

}  // namespace
}  // namespace agon
