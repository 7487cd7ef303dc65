//! Polynomials of the 64-bit checksums that object stores keep, and arithmetic modulo them.
//!
//! A checksum is a remainder over GF(2). Appending bytes B to A multiplies A's remainder by x^(8 |B|), and the initial and
//! the final inversion cancel out, as in zlib's crc32_combine. `sys` computes checksums, `modeldir` combines those of blocks.

/// Which CRC-64 a checksum is. Both are reflected, and both invert all bits at the start and at the end.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum Polynomial {
    /// CRC-64/XZ (ECMA-182), which OSS sends as `x-oss-hash-crc64ecma`.
    #[default]
    Xz,
    /// CRC-64/NVME, which S3 sends as `x-amz-checksum-crc64nvme`.
    Nvme,
}

impl Polynomial {
    /// x^0. The highest bit is the lowest power, because the remainders are reflected.
    pub const ONE: u64 = 1 << 63;

    /// The polynomial itself, reflected (<https://reveng.sourceforge.io/crc-catalogue/17plus.htm>).
    const fn reflected(self) -> u64 {
        match self {
            Self::Xz => 0xC96C_5795_D787_0F42,
            Self::Nvme => 0x9A6C_9329_AC4B_C9B5,
        }
    }

    /// The product of two remainders.
    #[must_use]
    pub const fn multiply(self, a: u64, b: u64) -> u64 {
        let mut product = 0;
        let mut shifted = b;
        let mut bit = u64::BITS;
        while bit > 0 {
            bit -= 1;
            // Without branches: the bits are random, and a branch that is predicted wrongly costs more than the step.
            product ^= shifted & 0_u64.wrapping_sub(a >> bit & 1);
            shifted = shifted >> 1 ^ self.reflected() & 0_u64.wrapping_sub(shifted & 1);
        }
        product
    }

    /// x^`exponent`. The factor for N appended bytes has the exponent 8 N.
    #[must_use]
    pub const fn power(self, exponent: u64) -> u64 {
        let (mut result, mut square, mut left) = (Self::ONE, Self::ONE >> 1, exponent);
        while left > 0 {
            if left & 1 == 1 {
                result = self.multiply(result, square);
            }
            square = self.multiply(square, square);
            left >>= 1;
        }
        result
    }
}
