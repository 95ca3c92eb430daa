"""Problems with formulas for their gradients: quadratics, least squares, logistic and multinomial regression.

Their gradients and losses are compiled (`compiled.py`), and they know their constants L and mu. The keys that scenarios
have for them are in `problems/parameters.py`.

They may import `api`, `data` and the shared modules of `problems`, but no network and no black box.
"""
