//! Defines structs of settings that can be merged. A value that is given wins.
//!
//! `flags` and `peers` define such structs, and `merge` merges them.

/// Defines a struct of settings, and implements [`Layer`] for it.
macro_rules! settings {
    ($(#[$meta:meta])* pub struct $name:ident { $($(#[$of:meta])* pub $field:ident: $type:ty,)* }) => {
        $(#[$meta])*
        pub struct $name { $($(#[$of])* pub $field: $type,)* }

        impl $crate::layer::Layer for $name {
            fn over(self, below: Self) -> Self {
                Self { $($field: $crate::layer::Layer::over(self.$field, below.$field),)* }
            }

            fn given(&self, name: &str) -> Vec<String> {
                let section = if name.is_empty() { String::new() } else { format!("{name}.") };
                [$($crate::layer::Layer::given(&self.$field, &format!("{section}{}", stringify!($field))),)*]
                    .concat()
            }
        }
    };
}
pub(crate) use settings;

/// A value that may be given in several places.
pub(crate) trait Layer {
    /// This value if it is given, else the other.
    #[must_use]
    fn over(self, below: Self) -> Self;

    /// `name` if the value is given. For settings: the names of those that are given, `section.name` in a section.
    fn given(&self, name: &str) -> Vec<String>;
}

impl<T> Layer for Option<T> {
    fn over(self, below: Self) -> Self {
        self.or(below)
    }

    fn given(&self, name: &str) -> Vec<String> {
        self.iter().map(|_| name.to_owned()).collect()
    }
}

impl<T> Layer for Vec<T> {
    fn over(self, below: Self) -> Self {
        if self.is_empty() { below } else { self }
    }

    fn given(&self, name: &str) -> Vec<String> {
        self.first().map(|_| name.to_owned()).into_iter().collect()
    }
}

impl Layer for bool {
    fn over(self, below: Self) -> Self {
        self || below
    }

    fn given(&self, name: &str) -> Vec<String> {
        self.then(|| name.to_owned()).into_iter().collect()
    }
}

/// An index, which only the caller of `resolve` gives.
impl Layer for usize {
    fn over(self, _: Self) -> Self {
        self
    }

    fn given(&self, _: &str) -> Vec<String> {
        Vec::new()
    }
}
