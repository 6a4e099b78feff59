// agon sample, agon project and agon eval.
#include "engine/text.h"
#include "tools/app/format.h"
#include "tools/app/scores.h"
#include "tools/cli/commands.h"
#include "tools/cli/options.h"
#include "tools/sample/evaluate.h"
#include "tools/sample/latents.h"
#include "tools/sample/sample.h"

namespace agon::cli {
namespace {

/// Prints the result of `agon eval`: the sample counts, the feature extractor, and one line for each score.
void print_scores(const Scores& scores) {
  if (scores.real_samples > 0)
    print_stdout("{} samples against {} real ones ({} split); scores are comparable only at equal sample counts\n",
                 format_count(scores.samples), format_count(scores.real_samples), scores.split);
  else if (scores.samples > 0)
    print_stdout("{} samples\n", format_count(scores.samples));
  if (!scores.features.empty())
    print_stdout("features: {}, {}hash {}\n", scores.features,
                 scores.extractor_accuracy ? fmt::format("accuracy {:.2f}%, ", 100 * *scores.extractor_accuracy) : "",
                 scores.extractor_hash);
  if (const std::string remark = scores.caveat(); !remark.empty()) print_stdout("{}\n", remark);
  const nlohmann::json values = scores.to_json();
  for (const ScoreKind& score : kScores) {
    if (!values.contains(score.key)) continue;
    const std::string value = std::string_view(score.key) == "modes"
                                  ? fmt::format("{}/{}", *scores.modes, scores.modes_total.value_or(0))
                                  : format_number(values[score.key].get<double>());
    const auto error = scores.standard_error.find(score.key);
    const std::string covered =
        std::string_view(score.key) == "intra_fd"
            ? fmt::format(" (mean over {} of {} classes)", scores.fd_by_class.size(), scores.classes.total)
            : "";
    print_stdout("  {:<14}{:>10} {:<10}   {}{}, {}\n", score.key, value,
                 error == scores.standard_error.end() ? "" : "± " + format_number(error->second), score.title, covered,
                 score.note);
  }
  for (const auto& [name, distance] : scores.fd_by_class)
    print_stdout("  fd of class {}: {}\n", name, format_number(distance));
  if (!scores.fd_by_class.empty() && std::ssize(scores.fd_by_class) < scores.classes.total)
    print_stdout("  the other classes lack 10 real or 10 generated images; raise --samples, or add --all\n");
}

/// Adds the options of agon sample that choose the generator's inputs.
void add_generator_inputs(CLI::App* command, SampleArguments* arguments) {
  command
      ->add_option("--labels", arguments->labels.front(),
                   "Class labels: cycle through all classes, use one class by name (or by index, if no class is named "
                   "by a number), or follow the class distribution of a dataset (default: that of the training data; "
                   "cycle in a grid)")
      ->type_name("cycle|K|DATA");
  command
      ->add_option("--conditions", arguments->conditions,
                   "Images to translate: a folder or a file, which is read as in training, or a dataset that gives the "
                   "conditions in turn")
      ->type_name("DATA");
  command
      ->add_option("--size", arguments->size,
                   "Size at which --conditions are translated into a folder (default: that of training; original if "
                   "the model changes the size, or has trained on random crops)")
      ->type_name("N|HxW|original");
  command
      ->add_option("--attributes", arguments->attributes,
                   "Attributes to set, such as age=60,edema=1; the others are drawn as in the training data")
      ->type_name("NAME=VALUE,...");
  command
      ->add_option("--latents", arguments->latents,
                   "Latent vectors in place of random ones: an .npy file [n, latent_dim], or an .npz file of this "
                   "command or of agon project, with its labels and attributes")
      ->type_name("FILE");
  add_integer_option(*command, "--interpolate", arguments->interpolate,
                     "Generate paths of N samples: from each of --latents to the next, or else --count paths between "
                     "random samples of one class")
      ->type_name("N");
  command
      ->add_option("--truncation", arguments->truncation,
                   "Scale the latent vectors, or StyleGAN's w around its mean; below 1, samples are more typical and "
                   "less varied (default: 1)")
      ->type_name("PSI");
}

void add_sample(CLI::App& program) {
  const auto arguments = std::make_shared<SampleArguments>();
  const auto out = std::make_shared<std::string>();
  CLI::App* command = program.add_subcommand("sample", "Generate samples with a trained generator");
  command
      ->add_option("RUN|CHECKPOINT", arguments->source,
                   "A run folder, a checkpoint in one, a model folder, or a generator file")
      ->required();
  add_integer_option(
      *command, "--count", arguments->count,
      "Number of samples; required without --latents, unless all images of --conditions are translated into a folder")
      ->type_name("N");
  add_generator_inputs(command, arguments.get());
  command
      ->add_option(
          "--out", *out,
          "Output: an image grid (.png), an animated one (.webp), a packed dataset (.safetensors), NumPy arrays "
          "(.npz with labels, .npy without), a stack (.tif, .nii.gz), or a folder with a file for each sample (a "
          "path that ends in /)")
      ->type_name("PATH")
      ->required();
  command
      ->add_option("--layout", arguments->layout,
                   "Write a folder for each class, as torchvision's ImageFolder reads them, or images and masks as "
                   "nnU-Net v2 does")
      ->type_name("classes|nnunet");
  command->add_flag("--no-teacher", arguments->no_teacher,
                    "Do without the run's teacher: samples keep the class that is asked for, and get neither masks nor "
                    "soft labels");
  add_seed_option(*command, arguments->seed, "Seed of the latent vectors (default: 1)");
  add_trust_options(*command);
  add_read_options(*command, arguments->reading, ReadFlags::kConditions);
  add_device_option(*command, arguments->device);
  add_force_flag(*command);
  command->footer(
      "Folders, arrays and packed datasets can be used with --data, agon eval and agon audit. A folder can be read by "
      "clean-fid "
      "or "
      "torch-fidelity.\n"
      "An .npz file has `arr_0` [n, H, W, C] and the labels `arr_1`; with masks, attributes or soft labels, it has "
      "`images` [n, C, H, W] and `labels`.\n"
      "If the generator was trained on a float array, .npy and .npz files hold float32 in its units and shape.\n"
      "If its images had more than 8 bits and one window, arrays, stacks and folders hold values in their units.\n"
      "Masks, attributes and soft labels are arrays beside `images`, or masks/, attributes.csv and dataset.json in a "
      "folder; a grid outlines masks.\n"
      "In a folder, the soft labels of more than 32 classes are in soft_labels.npy.\n"
      "With a teacher, a sample is drawn again until the teacher accepts it as its class.\n"
      "Images of --conditions that are translated into a folder keep their names.\n"
      "Examples:\n"
      "  agon sample runs/md-gan-mnist-mlp-1 --count 100 --out digits.png\n"
      "  agon sample runs/md-gan-mnist-mlp-1 --count 60000 --out fake.safetensors\n"
      "  agon sample runs/md-gan-mnist-mlp-1 --count 50000 --out fake/ --labels mnist/\n"
      "  agon sample runs/pix2pix-1 --conditions sketches/ --out photos/\n"
      "  agon sample runs/md-gan-mnist-mlp-1 --count 10 --interpolate 30 --out morph.webp");
  command->callback([=] {
    sample_into(*out, *arguments, terminal());
    // A second call would repeat these samples, which matters if they are used as data rather than looked at.
    const bool uses_default_inputs =
        command->count("--seed") + command->count("--latents") + command->count("--conditions") == 0;
    const bool is_grid = out->ends_with(".png") || out->ends_with(".webp");
    if (uses_default_inputs && !is_grid)
      terminal().print("agon: these are the samples of seed 1; pass another --seed for new ones\n");
  });
}

void add_project(CLI::App& program) {
  const auto arguments = std::make_shared<ProjectArguments>();
  CLI::App* command = program.add_subcommand("project", "Find the latent vectors of given images");
  command
      ->add_option("RUN|CHECKPOINT", arguments->source,
                   "A run folder, a checkpoint in one, a model folder, or a generator file")
      ->required();
  command
      ->add_option("IMAGE", arguments->images,
                   "Image files, folders or arrays; image files are center-cropped and resized to the generator's size")
      ->required();
  command
      ->add_option("--out", arguments->out,
                   "Output: `latents`, and `labels` and `attributes` if the generator has them")
      ->type_name("FILE.npz")
      ->required();
  command->add_option("--label", arguments->label, "Class of all images (default: the one that fits each best)")
      ->type_name("K");
  command
      ->add_option("--attributes", arguments->attributes,
                   "Attributes of all images; the others are the best of random ones")
      ->type_name("NAME=VALUE,...");
  command
      ->add_option("--extractor", arguments->extractor,
                   "Pretrained model of timm whose features are compared beside the pixels (default: "
                   "timm/mobilenetv3_small_100.lamb_in1k for gray or RGB images of at least 32 x 32, if it can be had)")
      ->type_name("MODEL|none");
  add_integer_option(*command, "--steps", arguments->steps, "Steps of gradient descent for each image (default: 300)")
      ->type_name("N");
  add_seed_option(*command, arguments->seed, "Seed of the random samples from which the search starts (default: 1)");
  add_trust_options(*command);
  add_rights_options(*command);
  add_device_option(*command, arguments->device);
  const auto as_json = add_json_flag(*command, "Print the PSNR and the class of each image as JSON on one line");
  add_force_flag(*command);
  command->footer(
      "The latent vector of a real image reveals that image.\n"
      "Examples:\n"
      "  agon project runs/mine a.jpg b.jpg --out latents.npz\n"
      "  agon sample runs/mine --latents latents.npz --interpolate 30 --out morph.webp");
  command->callback([=] {
    const nlohmann::json result = project(*arguments, terminal());
    if (*as_json) return print_stdout("{}\n", json_text(result));
    for (size_t i = 0; i < result["psnr"].size(); ++i)
      print_stdout("{}: PSNR {:.1f} dB{}\n", result["images"][i].get<std::string>(), result["psnr"][i].get<double>(),
                   result.contains("labels") ? ", class " + result["labels"][i].get<std::string>() : "");
    print_stdout("wrote {}; agon sample --latents shows the result\n", arguments->out);
  });
}

void add_eval(CLI::App& program) {
  const auto arguments = std::make_shared<EvalArguments>();
  CLI::App* command = program.add_subcommand("eval", "Evaluate a generator or its samples against real data");
  command
      ->add_option("RUN|CHECKPOINT", arguments->source,
                   "A run folder, a checkpoint in one, a generator file, a file of samples, or a folder of "
                   "images (resized to match the real ones)")
      ->required();
  command->add_option("--data", arguments->data, "Real dataset to compare with, or an .npz file with its mu and sigma")
      ->type_name("PATH|NAME")
      ->required();
  command
      ->add_option("--extractor", arguments->extractor,
                   "Pretrained model, its folder, a file from `agon extractor` or `agon data convert inception`, or "
                   "auto to train one on the dataset and cache it (default: facebook/dinov2-small if it can be had; "
                   "auto for gray images below 32 x 32)")
      ->type_name("FILE|HUB_NAME");
  add_integer_option(*command, "--extractor-size", arguments->extractor_size,
                     "Side in pixels to which images are resized for a pretrained model (default: 224)")
      ->type_name("N");
  command->add_flag("--all", arguments->all,
                    "Compare with all real images, training and held-out, and use all samples of a file");
  command->add_option("--save-stats", arguments->save_stats, "Save mu and sigma of all real images; implies --all")
      ->type_name("FILE.npz");
  add_integer_option(*command, "--samples", arguments->samples, "Number of samples (default: 500, as in the papers)")
      ->type_name("N");
  command->add_flag("--mean", arguments->mean,
                    "Evaluate the average of all workers' generator weights (FedAvg); needs a checkpoint");
  add_seed_option(*command, arguments->seed, "Seed of the latent vectors (default: 1)");
  add_trust_options(*command);
  add_device_option(*command, arguments->device);
  const auto as_json = add_json_flag(*command, "Print the scores as JSON on one line");
  add_read_options(*command, arguments->reading, ReadFlags::kWithoutTables);
  add_force_flag(*command);
  command->footer(
      "The real data are read as the run read them. For another layout, pass a table from agon data index.\n"
      "Examples:\n"
      "  agon eval runs/md-gan-mnist-mlp-1 --data mnist/ --samples 10000\n"
      "  agon eval theirs/ --data mnist/                 images generated by another program");
  command->callback([=] {
    const Scores scores = evaluate(*arguments, terminal());
    if (*as_json)
      print_stdout("{}\n", json_text(scores.complete_json()));
    else
      print_scores(scores);
  });
}

const CommandRegistration kSampleCommand("sample", add_sample);
const CommandRegistration kProjectCommand("project", add_project);
const CommandRegistration kEvalCommand("eval", add_eval);

}  // namespace
}  // namespace agon::cli
