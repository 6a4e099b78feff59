#include "datasets/convert/list/conventions.h"

#include "datasets/convert/codecs/decode.h"
#include "datasets/convert/list/path_pattern.h"
#include "datasets/convert/list/path_words.h"
#include "datasets/convert/options.h"
#include "engine/text.h"

namespace agon {
namespace {

/// Lists the conventions for images with masks. The last two are those of the Medical Segmentation Decathlon and of
/// nnU-Net.
const PatternLayout kMaskConventions[] = {
    {"images/{id}", "masks/{id}"},
    {"images/{id}_{channel:d}", "masks/{id}"},
    {"{split}/images/{id}", "{split}/masks/{id}"},
    {"images/{split}/{id}", "masks/{split}/{id}"},
    {"{split=imagesTr,imagesTs}/{id}", "{split=labelsTr,labelsTs}/{id}"},
    {"{split=imagesTr,imagesTs}/{id}_{channel:d}", "{split=labelsTr,labelsTs}/{id}"},
};

/// Lists flat folders and the class folders of torchvision's ImageFolder, with and without splits. As in competitions,
/// a test split may have no classes.
const PatternLayout kFolderConventions[] = {
    {"*"},
    {"{split}/*"},
    {"{split}/images/*"},
    {"{class}/*"},
    {"{split}/{class}/*"},
    {"{split}/{class}/*|{split=test}/*"},
    {"{class}/{split}/*"},
};

/// Lists the conventions for images whose folders say nothing but their split.
const PatternLayout kAnyDepth[] = {{"{split}/**"}, {"**"}};

/// Describes the innermost folder that contains nearly all images of a dataset.
struct DatasetRoot {
  std::string folder;  ///< empty, or ends in a slash
  Paths images;
  Paths loose;  ///< the few stray images that lie directly in `folder` or above it
};

/// Descends from the top folder for as long as a single subfolder contains all of the sorted `images`. Up to 5% of the
/// images (up to 3 in a small dataset) may be left behind as strays.
DatasetRoot find_root(Paths images) {
  const size_t max_loose = std::max(images.size() / 20, std::min<size_t>(3, images.size() / 8));
  DatasetRoot root{.images = std::move(images)};
  while (true) {
    const auto folder_of = [&](const std::string& path) {
      return path.substr(0, path.find('/', root.folder.size()) + 1);
    };
    const auto is_loose = [&](const std::string& path) { return folder_of(path).empty(); };
    if (root.loose.size() + std::ranges::count_if(root.images, is_loose) > max_loose) return root;
    std::ranges::copy_if(root.images, std::back_inserter(root.loose), is_loose);
    std::erase_if(root.images, is_loose);
    const std::string first = folder_of(root.images.front());
    if (first != folder_of(root.images.back())) return root;
    root.folder = first;
  }
}

/// Returns `layout` for files below `folder`.
PatternLayout below(const std::string& folder, PatternLayout layout) {
  for (std::string* pattern : {&layout.images, &layout.masks}) {
    std::string prefixed;
    for (const std::string& alternative : split_list(*pattern, '|'))
      prefixed += "|" + escaped_pattern(folder) + alternative;
    *pattern = prefixed.erase(0, 1);
  }
  return layout;
}

/// Returns true if the rows have no splits, or a training split among them.
bool has_training_images(const std::vector<IndexRow>& rows) {
  return !std::ranges::all_of(rows, is_held_out, &IndexRow::split);
}

/// Returns the first of `layouts` whose patterns match all images of `root` and leave some for training. A layout with
/// masks must also have fewer unpaired files than it has images.
std::optional<Convention> first_that_explains(std::span<const PatternLayout> layouts, const DatasetRoot& root) {
  for (const PatternLayout& relative : layouts) {
    const PatternLayout layout = below(root.folder, relative);
    const PathPattern images(layout.images), masks(layout.masks);
    const auto matches = [&](const std::string& path) { return images.match(path) || masks.match(path); };
    if (!std::ranges::all_of(root.images, matches)) continue;
    MatchedFiles files = match_files(root.images, layout);
    const size_t unpaired = std::ranges::count_if(files.rows, &std::string::empty, &IndexRow::mask);
    const bool pairs_most =
        layout.masks.empty() || (unpaired < files.rows.size() && files.flaws.size() < files.rows.size());
    if (!pairs_most || !has_training_images(files.rows)) continue;
    for (const std::string& path : root.loose) files.unused.push_back({path, "outside the dataset's folders"});
    return Convention{layout, std::move(files)};
  }
  return {};
}

/// Returns the PatientID of a DICOM file as ImageHeader::patient, or 0.
uint64_t patient_in(const FileTree& tree, const std::string& path) try {
  return read_image_header(tree.read(path, SIZE_MAX).bytes, path).patient;
} catch (const Error&) {  // Reading the images reports it.
  return 0;
}

/// Decides by their PatientIDs whether the top folders of DICOM files are classes. If each folder holds several
/// patients, the folders are classes. If none does, they are patients or series, and the images get no labels. Returns
/// nullopt if a sample of the files is inconclusive.
std::optional<Convention> dicom_convention(const FileTree& tree, const DatasetRoot& root) {
  constexpr size_t kMaxFolders = 16, kFilesPerFolder = 5;
  const PatternLayout with_classes[] = {{"{split}/{class}/**"}, {"{class}/**"}};
  std::optional<Convention> classes = first_that_explains(with_classes, root);
  if (!classes) return first_that_explains(kAnyDepth, root);
  std::map<std::string, Paths> folders;
  for (const IndexRow& row : classes->files.rows) folders[row.label].push_back(row.file);
  std::set<uint64_t> all_patients;
  size_t sampled_folders = 0, multi_patient_folders = 0;
  for (auto folder = folders.begin(); folder != folders.end() && sampled_folders < kMaxFolders;
       ++folder, ++sampled_folders) {
    const Paths& files = folder->second;
    std::set<uint64_t> patients;
    for (size_t i = 0; i < kFilesPerFolder; ++i)
      patients.insert(patient_in(tree, files[i * (files.size() - 1) / (kFilesPerFolder - 1)]));
    patients.erase(0);
    multi_patient_folders += patients.size() > 1;
    all_patients.merge(patients);
  }
  if (all_patients.size() < 2 || (multi_patient_folders > 0 && multi_patient_folders < sampled_folders)) return {};
  return multi_patient_folders > 0 ? classes : first_that_explains(kAnyDepth, root);
}

/// Returns the folder that holds `folder`. Both end in a slash, unless they are empty.
std::string folder_above(std::string_view folder) {
  return std::string(parent_of(folder.substr(0, folder.size() - 1)));
}

/// Returns true if the single folder that holds all images should be read as a class. That requires a sign that further
/// classes exist, such as empty sibling folders, other sites or --classes.
bool is_only_class(const FileTree& tree, const DatasetRoot& root, const ListOptions& options) {
  const std::string above = folder_above(root.folder);
  const auto is_class = [&](const std::string& path) {
    return parent_of(path) == above && classify_folder(base_name(path)) == FolderName::kOther;
  };
  const bool has_further_classes = !options.data_dependent || !options.classes.empty() ||
                                   options.reads_generated_samples || std::ranges::any_of(tree.empty_folders, is_class);
  return !root.folder.empty() && has_further_classes && is_class(root.folder.substr(0, root.folder.size() - 1));
}

}  // namespace

bool has_format(const FileTree& tree, const Paths& images, std::string_view format) {
  return std::ranges::any_of(std::array{size_t{0}, images.size() / 2, images.size() - 1}, [&](size_t i) {
    try {
      const FileBytes file = tree.read(images[i], kFormatPrefix);
      return image_format(file.bytes.first(std::min(file.bytes.size(), kFormatPrefix))).starts_with(format);
    } catch (const Error&) {  // Reading the images reports it.
      return false;
    }
  });
}

std::optional<Convention> find_convention(const FileTree& tree, const Paths& images, const ListOptions& options,
                                          bool labels_are_stated) {
  DatasetRoot root = find_root(images);
  if (auto with_masks = first_that_explains(kMaskConventions, root)) return with_masks;
  if (labels_are_stated) return first_that_explains(kAnyDepth, root);

  const bool is_dicom = has_format(tree, root.images, "DICOM");
  std::optional<Convention> found = first_that_explains(kFolderConventions, root);
  const bool has_classes = found && !found->files.rows.front().label.empty();
  if (is_dicom && (!found || has_classes)) return dicom_convention(tree, root);
  // The images seem to be a flat folder. If that folder is really a class, match again from its parent.
  if (found && !is_dicom && found->layout.images == escaped_pattern(root.folder) + "*" &&
      is_only_class(tree, root, options)) {
    root.folder = folder_above(root.folder);
    return first_that_explains(kFolderConventions, root);
  }
  return found;
}

}  // namespace agon
