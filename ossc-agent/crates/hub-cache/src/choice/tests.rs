//! Tests of the files that each engine reads from typical repositories.

use std::time::SystemTime;

use super::repository::{MAX_DOCUMENT_BYTES, Reader};
use super::*;
use ossc_base::{ETag, Polynomial};
use ossc_spec::Weights;

/// Every document of the repository has this text.
impl Reader for &str {
    async fn read(&self, _: &Object) -> Result<Vec<u8>, ossc_origin::Error> {
        Ok(self.as_bytes().to_vec())
    }
}

fn object(name: &str) -> Object {
    Object {
        key: name.to_owned(),
        name: name.to_owned(),
        size: if name.contains("huge") { MAX_DOCUMENT_BYTES + 1 } else { 1 },
        etag: ETag::new("x"),
        modified: SystemTime::UNIX_EPOCH,
        digest: None,
        polynomial: Polynomial::Xz,
        source: SourceId::default(),
    }
}

/// Checks that the files of `read` are chosen from a repository that has those of `unread`, too.
async fn check(weights: &Weights, document: &str, read: &str, unread: &str) {
    let objects: Vec<_> = read.split_whitespace().chain(unread.split_whitespace()).map(object).collect();
    let chosen = Repository::new(&objects, document, None).read_by(weights).await.unwrap();
    assert_eq!(chosen, read.split_whitespace().map(str::to_owned).collect(), "{weights:?} without {unread}");
}

const INDEX: &str = r#"{"metadata": {}, "weight_map": {"a": "m-1.safetensors", "b": "m-2.safetensors"}}"#;
const SHARDS: &str = "m-1.safetensors m-2.safetensors model.safetensors.index.json";

#[tokio::test]
async fn the_index_names_the_shards() {
    let unread = "checkpoint-500/m-1.safetensors checkpoint-500/config.json optimizer.pt README.md \
                  trainer_state.json pytorch_model.bin pytorch_model.bin.index.json huge.json .gitattributes";
    for weights in [Weights::Unknown, Weights::Consolidated, Weights::Indexed] {
        check(&weights, INDEX, &format!("config.json tokenizer.model {SHARDS}"), unread).await;
        for damaged in ["", "[]", r#"{"weight_map": {"a": 1}}"#] {
            check(&weights, damaged, "config.json", SHARDS).await;
        }
        check(&weights, "", "model.safetensors", "pytorch_model.bin onnx/model.onnx ._model.safetensors")
            .await;
        check(&weights, "", "a-00001-of-00002.bin a-00002-of-00002.bin", "optimizer.bin training_args.bin")
            .await;
    }
    for weights in [Weights::Consolidated, Weights::Indexed] {
        check(&weights, INDEX, SHARDS, "m-3.safetensors").await;
    }
    for weights in [Weights::AllSafetensors, Weights::Unknown] {
        check(&weights, INDEX, &format!("mtp.safetensors {SHARDS}"), "pytorch_model.bin").await;
    }
    check(&Weights::Other, INDEX, "config.json", SHARDS).await;
    check(&Weights::All, "", ".gitattributes a/b.onnx", "").await;
}

#[tokio::test]
async fn weights_in_two_forms_are_loaded_for_a_known_engine() {
    let consolidated = "consolidated.safetensors";
    check(&Weights::Consolidated, INDEX, consolidated, SHARDS).await;
    check(&Weights::Indexed, INDEX, SHARDS, consolidated).await;
    check(&Weights::Indexed, INDEX, SHARDS, "model.safetensors").await;
    for other in [consolidated, "model.safetensors", "model.fp16.safetensors"] {
        check(&Weights::Unknown, INDEX, "params.json", &format!("{other} {SHARDS}")).await;
    }
    for (read, unread) in
        [(consolidated, ""), ("m-Q8_0.gguf", "mmproj.gguf"), ("", "m-Q4_K_M.gguf m-Q8_0.gguf")]
    {
        check(&Weights::Unknown, "", read, unread).await;
    }
}

#[tokio::test]
async fn a_pipeline_has_its_components_but_no_weights_with_variants() {
    let index =
        r#"{"_class_name": "P", "vae": ["d", "V"], "unet": ["d", "U"], "checker": [null, null], "x": true}"#;
    let read = "model_index.json vae/config.json unet/config.json vae/diffusion_pytorch_model.safetensors";
    let unread = "all.safetensors vae/diffusion_pytorch_model.bin unet/diffusion_pytorch_model.safetensors \
                  unet/diffusion_pytorch_model.fp16.safetensors checker/model.safetensors vae_1_0/config.json";
    check(&Weights::Unknown, index, read, unread).await;
    let read = "model_index.json vae/diffusion_pytorch_model.bin unet/diffusion_pytorch_model.bin";
    check(&Weights::Unknown, index, read, "vae/diffusion_pytorch_model.safetensors").await;
}

#[tokio::test]
async fn gguf_files_are_those_of_llama_cpp() {
    for (tag, read, unread) in [
        (
            None,
            "m-q4_k_m.gguf mmproj-Q8_0.gguf",
            "README.md m-BF16.gguf m-Q8_0.gguf mmproj-F32.gguf x/mmproj-Q4_0.gguf",
        ),
        (
            None,
            "m-Q8_0.gguf",
            "m-Q4_0.gguf dflash-m-Q4_K_M.gguf dspark-m-Q4_K_M.gguf eagle3-m-Q8_0.gguf a-mtp-Q4_K_M.gguf",
        ),
        (None, "m-F16.gguf", "imatrix.gguf m-Q4_0.gguf model.safetensors"),
        (
            None,
            "x/m-Q8_0-00001-of-00002.gguf x/m-Q8_0-00002-of-00002.gguf x/mmproj-F32.gguf",
            "x/m-Q8_0.gguf x/m-Q8_0-00001-of-00003.gguf mmproj-Q8_0.gguf",
        ),
        (None, "m-1-of-2.gguf m-2-of-2.gguf", ""),
        (None, "", "preset.ini m.gguf"),
        (Some("q4_0"), "a-Q4_0.gguf", "a-Q4_0_XL.gguf b-Q4_0.gguf a-Q4_K_M.gguf"),
        (Some("b-Q4_0.gguf"), "b-Q4_0.gguf", "a-Q4_0.gguf"),
        (Some("Q2_K"), "", "a-Q4_0.gguf mmproj.gguf"),
    ] {
        check(&Weights::Gguf { tag: tag.map(str::to_owned), has_projector: true }, "", read, unread).await;
    }
    check(&Weights::Gguf { tag: None, has_projector: false }, "", "m.gguf", "mmproj.gguf").await;
}

#[test]
fn a_download_has_all_files_but_one_gguf_model() {
    let names =
        ["README.md", "imatrix.gguf", "m-Q4_0.gguf", "m-Q8_0.gguf", "mmproj-F16.gguf", "mmproj-F32.gguf"];
    let mut listing = Listing { objects: names.map(object).to_vec(), ..Listing::default() };
    keep_one_quantization(&mut listing, SourceId::default());
    let left_out: Vec<_> = listing.excluded.iter().map(|object| object.name.as_str()).collect();
    assert_eq!(left_out, ["m-Q4_0.gguf", "mmproj-F32.gguf"]);
}

#[test]
fn a_copy_of_a_bucket_has_all_files_if_no_weights_would_be_left() {
    let copy = |names: &[&str]| {
        let objects: Vec<_> = names.iter().copied().map(object).collect();
        Vec::from_iter(bucket::files_to_copy(&objects, ["config.json".to_owned()].into()))
    };
    assert_eq!(copy(&["config.json", "onnx/model.onnx"]), ["config.json", "onnx/model.onnx"]);
    assert_eq!(copy(&["config.json", "onnx/model.onnx", "w.safetensors"]), ["config.json", "w.safetensors"]);
}

#[test]
fn a_copy_of_a_bucket_leaves_out_only_what_is_surely_unread() {
    let needed = ["a/onnx/m.onnx", "model.safetensors", "scaler.pkl"];
    let unread = ["flax/m.msgpack", "checkpoint-5/model.safetensors", "scaler.pt", "tf_model.h5"];
    let objects: Vec<_> = needed.into_iter().chain(unread).map(object).collect();

    assert_eq!(
        Vec::from_iter(bucket::files_to_copy(&objects, ["model.safetensors".to_owned()].into())),
        needed
    );
}
