// agon audit and agon release.
#include "tools/audit/release/audit.h"
#include "engine/text.h"
#include "tools/audit/audit_page.h"
#include "tools/audit/release/release.h"
#include "tools/cli/commands.h"
#include "tools/cli/options.h"

namespace agon::cli {
namespace {

void print_audit(const AuditResult& result, bool no_images) {
  print_stdout("{}wrote {}{}\n", audit_summary(result.audit), result.page,
               no_images ? "" : "; it shows real training images, so do not release it");
}

void print_release(const std::string& folder, const AuditResult& found) {
  print_stdout("{}wrote {} with {} of {} samples\n", audit_summary(found.audit), folder, found.filtered->kept,
               found.filtered->total);
  if (found.audit.verdict == Verdict::kReview)
    print_stdout("Do not pass it on until the reasons above are settled; --fail-on review would have refused it.\n");
}

/// Adds the flags that agon audit and agon release share.
void add_audit_options(CLI::App* command, AuditArguments* arguments) {
  command->add_option("--data", arguments->data, "Real dataset that was trained on (default: that of the run)")
      ->type_name("PATH|NAME");
  command
      ->add_option("--unseen", arguments->unseen,
                   "Real images from the same source that were never trained on (default: the test split of --data)")
      ->type_name("PATH");
  command
      ->add_option("--extractor", arguments->extractor,
                   "Pretrained model, by name or folder, that scores the samples and searches for copies too; none is "
                   "faster (default: facebook/dinov2-small for color images and for gray ones of at least 32 x 32)")
      ->type_name("MODEL|none");
  add_integer_option(*command, "--steps", arguments->steps,
                     "Training steps of each classifier and U-Net, with 24 images each (default: 1000)")
      ->type_name("N");
  add_integer_option(*command, "--max-workers", arguments->max_workers,
                     "Most workers to train a network for on their own data alone, and most discriminators to "
                     "attack (default: 4)")
      ->type_name("N");
  add_seed_option(*command, arguments->seed, "Seed of the samples, the classifiers and the attacks (default: 1)");
  add_trust_options(*command);
  add_device_option(*command, arguments->device);
  add_integer_option(*command, "--threads", arguments->threads, "CPU threads (default: 0, all cores)")->type_name("N");
  add_read_options(*command, arguments->reading, ReadFlags::kWithoutTables);
}

void add_audit(CLI::App& program) {
  const auto arguments = std::make_shared<AuditArguments>();
  CLI::App* command = program.add_subcommand(
      "audit", "Check whether samples are useful, and whether they copy or reveal training images");
  command
      ->add_option("RUN|SAMPLES", arguments->source,
                   "A run folder, a checkpoint in one, a generator file, a file of samples, or a folder of "
                   "images with one sub-folder per class")
      ->required();
  command
      ->add_option("--out", arguments->out,
                   "Output file, a self-contained HTML page (default: RUN/audit.html, or audit.html without a run)")
      ->type_name("FILE.html");
  command->add_flag(
      "--no-images", arguments->no_images,
      "Leave all images, paths, and names of classes and sites out of the page, so that it can be shared");
  command->add_option("--fail-on", arguments->fail_on, "Exit with code 5 if the verdict is this one or worse")
      ->type_name("review|fail");
  add_integer_option(*command, "--samples", arguments->samples,
                     "Number of samples to generate and check (default: 20,000, of which 5,000 are checked for "
                     "copies; fewer for a costly generator)")
      ->type_name("N");
  add_audit_options(command, arguments.get());
  const auto as_json = add_json_flag(*command, "Print the result as JSON on one line");
  add_force_flag(*command);
  command->footer(
      "The verdict is pass, review or fail. Without --fail-on, the exit code is 0 for all three. Without --no-images, "
      "the page shows real training images: do not release it.\n"
      "Examples:\n"
      "  agon audit runs/md-gan-mnist-mlp-1\n"
      "  agon audit fake.safetensors --data mnist/ --fail-on review --no-images --out audit.html");
  command->callback([=] {
    const AuditResult result = audit(*arguments, terminal());
    write_audit_page(*arguments, result);
    if (*as_json)
      print_stdout("{}\n", json_text(result.to_json()));
    else
      print_audit(result, arguments->no_images);
    check_verdict(*arguments, result);
  });
}

void add_release(CLI::App& program) {
  const auto arguments = std::make_shared<AuditArguments>();
  const auto out = std::make_shared<std::string>();
  const auto options = std::make_shared<ModelFolderOptions>();
  CLI::App* command =
      program.add_subcommand("release", "Put a generator and all else that may be shared into one folder");
  command
      ->add_option("RUN|CHECKPOINT", arguments->source,
                   "A run folder, a checkpoint in one, a site's folder, or a generator file")
      ->required();
  command->add_option("--out", *out, "Output folder, which must be new or empty")->type_name("DIR")->required();
  command->add_option("--description", options->description, "What the training data are, for the model card")
      ->type_name("TEXT");
  add_integer_option(*command, "--samples", arguments->samples,
                     "Number of samples to generate and check (default: 5,000)")
      ->type_name("N");
  command
      ->add_option("--fail-on", arguments->fail_on,
                   "Refuse the release if the verdict is this one or worse (default: only if the generator leaks)")
      ->type_name("review|fail");
  add_audit_options(command, arguments.get());
  command->add_flag(
      "--with-teacher", options->flags.with_teacher,
      "Include a teacher that has seen the images of several sites, or on which the attack is inconclusive");
  command->add_flag("--allow-leaks", options->flags.allow_leaks,
                    "Release the parts on which an attack has succeeded; the model card records that");
  command->add_flag("--force", terminal().force,
                    "Release a run that ended with a warning of collapse; the verdict is then review at best");
  const auto as_json = add_json_flag(*command, "Print the audit's result as JSON on one line");
  command->footer(
      "The folder holds the samples that are not copies, the generator with its model card, the audit's page without "
      "images, SHA256SUMS, and the teacher if the attack on it finds no leak. Soft labels that leak are left out. If "
      "the "
      "samples leak, nothing is written, and the exit code is 5.\n"
      "Example:\n"
      "  agon release runs/mine --out release/ --description 'Chest X-rays of adults, 2019 to 2023'");
  command->callback([=] {
    const ReleaseResult result = release(*arguments, *out, *options, write_audit_page, terminal());
    if (*as_json)
      print_stdout("{}\n", json_text(result.to_json()));
    else
      print_release(result.folder, result.audit);
  });
}

const CommandRegistration kReleaseCommand("release", add_release);
const CommandRegistration kAuditCommand("audit", add_audit);

}  // namespace
}  // namespace agon::cli
