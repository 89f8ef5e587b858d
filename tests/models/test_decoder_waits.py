"""The cache that spares a decoder its waits for the GPU changes its gradients only by rounding."""

from copy import deepcopy

import pytest
import torch

from fedsim.models.pretrained.decoder_waits import avoid_decoder_waits
from tests.clients.fakes import full_except

pytestmark = pytest.mark.slow

SIZES = {"vocab_size": 20, "hidden_size": 16, "num_hidden_layers": 3, "num_attention_heads": 2, "intermediate_size": 16}
SIZES |= {"pad_token_id": 0, "bos_token_id": 1, "eos_token_id": 1, "use_cache": False}
ONE_GROUP = {"num_key_value_heads": 1}
FAMILIES = {
    "gpt2": {},
    "llama": {},
    "mistral": ONE_GROUP | {"sliding_window": 4},
    "gemma2": ONE_GROUP | {"sliding_window": 4, "head_dim": 8},
    "lfm2": ONE_GROUP | {"full_attn_idxs": [1]},
    "mamba": {},
    "rwkv": {},
    "recurrent_gemma": {},
    "jamba": ONE_GROUP | {"attn_layer_period": 2, "attn_layer_offset": 1, "use_mamba_kernels": False},
}


def compute_gradients(module, tokens):
    torch.manual_seed(0)
    module.train()(tokens).logits.square().sum().backward()
    return [weight.grad for weight in module.parameters()]


@pytest.mark.parametrize("family", full_except(list(FAMILIES), "mistral", "rwkv"))
def test_a_decoder_keeps_its_gradients(family):
    import transformers as tf

    with torch.random.fork_rng():
        torch.manual_seed(0)
        plain = tf.AutoModelForCausalLM.from_config(tf.AutoConfig.for_model(family, **SIZES, **FAMILIES[family]))
        changed, tokens = deepcopy(plain), torch.randint(2, 20, (3, 9))
        avoid_decoder_waits(changed)
        for _ in range(2):  # A cache must not reach the next step.
            expected = compute_gradients(plain, tokens)
            # GPT-2's cache copies the keys into another memory layout, in which the products round differently.
            torch.testing.assert_close(compute_gradients(changed, tokens), expected)
